// Words for services and handlers. Pure.

/** @type {Record<string, string>} */
const CONTENTS = { "*/*": "anything", "application/json": "JSON", none: "nothing" };

/** What a handler takes or returns, from the description of the admin API. @param {string} text @returns {string} */
export const content = (text) => CONTENTS[text] ?? text.replace(/^JSON '(.+)'$/, "$1").replace(/^JSON (\w+)$/, "$1");

export const KINDS = { Service: "service", VirtualObject: "object", Workflow: "workflow" };

/** @param {string | undefined} kind  Of a handler: `ty` of the admin API. @returns {string} */
export function handlerKind(kind) {
  return kind === "Exclusive" ? "one at a time per key" : kind === "Shared" ? "concurrently" : kind === "Workflow" ? "one run per key" : "concurrently";
}

/** Where a deployment is: its address, or the version of a program whose processes connect by themselves.
 * @param {{ uri?: string, arn?: string, metadata?: Record<string, string> }} of @returns {string} */
export function placeOf({ uri, arn, metadata }) {
  const program = metadata?.["perdure.program"];
  return program ? `${program}, version ${metadata["perdure.program-version"]}` : (uri ?? arn ?? "");
}
