// An incremental parser for streamed SQL results.

const ROWS = '"rows":[';

const MAY_BE_ALTERED = /(":|[,[])-?(\d+[.eE]|\d{16})/;

/**
 * Parses JSON. A number that JavaScript would alter, such as 9007199254740993 or 1.10, becomes a
 * raw value, which `JSON.stringify` writes unchanged.
 * @param {string} text @returns {Record<string, any>}
 */
const parsed = (text) =>
  MAY_BE_ALTERED.test(text)
    ? JSON.parse(text, (_, value, /** @type {any} */ ...[context]) =>
      (typeof value === "number" && context && context.source !== String(value) ? /** @type {any} */ (JSON).rawJSON(context.source) : value))
    : JSON.parse(text);

/**
 * Returns a function that accepts successive chunks of `{"columns":[…],"rows":[{…},…]}` and returns
 * the newly completed rows.
 * @returns {(piece: string) => { columns: string[], rows: Record<string, any>[], isComplete: boolean }}
 */
export function rowReader() {
  /** @type {string[] | null} */
  let columns = null;
  let text = "";
  let at = 0; // The offset at which scanning resumes.
  let [begun, depth, isQuoted, isComplete] = [0, 0, false, false];
  return (piece) => {
    text += piece;
    const rows = /** @type {Record<string, any>[]} */ ([]);
    if (!columns) {
      const end = text.indexOf(ROWS);
      if (end < 0) return { columns: [], rows, isComplete };
      columns = /** @type {string[]} */ (JSON.parse(`${text.slice(0, end)}${ROWS}]}`).columns);
      at = end + ROWS.length;
    }
    for (; at < text.length; at += 1) {
      const character = text[at];
      if (isQuoted) {
        if (character === "\\") at += 1;
        else if (character === '"') isQuoted = false;
      } else if (character === '"') {
        isQuoted = true;
      } else if (character === "{") {
        if (depth === 0) begun = at;
        depth += 1;
      } else if (character === "}" && depth > 0) {
        depth -= 1;
        if (depth === 0) rows.push(parsed(text.slice(begun, at + 1)));
      } else if (character === "]" && depth === 0) {
        isComplete = true;
      }
    }
    // Keep an incomplete row in the buffer.
    const kept = depth > 0 ? begun : Math.min(at, text.length);
    text = text.slice(kept);
    at -= kept;
    begun = 0;
    return { columns, rows, isComplete };
  };
}
