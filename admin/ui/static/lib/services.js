// Display text for services, handlers and deployments.

/** @type {Record<string, string>} */
const CONTENTS = { "*/*": "anything", "application/json": "JSON", none: "nothing" };

/**
 * Shortens the admin API's description of a handler's input or output.
 * @param {string} text @returns {string}
 */
export const content = (text) => CONTENTS[text] ?? text.replace(/^JSON '(.+)'$/, "$1").replace(/^JSON (\w+)$/, "$1");

export const KINDS = { Service: "service", VirtualObject: "object", Workflow: "workflow" };

/** @param {string | undefined} kind  The handler's `ty` in the admin API. @returns {string} */
export function handlerKind(kind) {
  return kind === "Exclusive" ? "one at a time per key" : kind === "Shared" ? "concurrently" : kind === "Workflow" ? "one run per key" : "concurrently";
}

/**
 * Returns a deployment's address, or its program and version if it is served by connected workers.
 * @param {{ uri?: string, arn?: string, metadata?: Record<string, string> }} of @returns {string}
 */
export function placeOf({ uri, arn, metadata }) {
  const program = metadata?.["perdure.program"];
  return program ? `${program}, version ${metadata["perdure.program-version"]}` : (uri ?? arn ?? "");
}
