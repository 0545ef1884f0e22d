// Loads exported invocations, which may come from another cluster.

/**
 * Parses an exported invocation. `saved_at` distinguishes it from a live one.
 * @param {string} text @returns {any} @throws {Error} If the file isn't an exported invocation.
 */
export function readSaved(text) {
  let found;
  try {
    found = JSON.parse(text);
  } catch (error) {
    throw new Error(`The file is not valid JSON: ${/** @type {Error} */ (error).message}`);
  }
  const isEntry = (/** @type {any} */ each) => Number.isInteger(each?.index) && typeof each.type === "string" && !Number.isNaN(Date.parse(each.appended_at));
  const isWhole = ["id", "target", "service", "handler", "status"].every((name) => typeof found?.[name] === "string") &&
    !Number.isNaN(Date.parse(found.created_at)) && Array.isArray(found.journal) && found.journal.every(isEntry);
  if (!isWhole) throw new Error("This file doesn't contain an invocation. Choose a file created with “Export” on an invocation's page.");
  const isPhase = (/** @type {any} */ each) => typeof each?.kind === "string" && ![each.began_at, each.ended_at].some((at) => Number.isNaN(Date.parse(at)));
  const times = Array.isArray(found.times?.phases) && found.times.phases.every(isPhase) ? found.times : null;
  const { events = [], reason = { sentence: found.status }, saved_at = found.modified_at ?? found.created_at } = found;
  return { ...found, events, reason, saved_at, times };
}
