// A lossless JSON parser, whose tree preserves the source text. JSON.parse would round
// 9007199254740993 to …992 and drop duplicate keys, hiding the very details that users may be
// looking for. The parser is iterative, so nesting depth is unlimited.

/** @typedef {{ kind: "object" | "array", entries: { key: string | null, node: Node }[] }} Branch
 * @typedef {{ kind: "string" | "number" | "word", text: string }} Leaf  `text` is the source text.
 * @typedef {Branch | Leaf} Node */

const TOKEN = /\s*(?:("(?:[^"\\\u0000-\u001f]|\\(?:["\\/bfnrt]|u[0-9a-fA-F]{4}))*")|(-?(?:0|[1-9]\d*)(?:\.\d+)?(?:[eE][+-]?\d+)?)|(true|false|null)|([[\]{},:]))/y;
const SPACE = /\s*$/y;

/**
 * Parses JSON into a tree, or returns null if it is invalid.
 * @param {string} text
 * @returns {Node | null}
 */
export function parseTree(text) {
  const root = /** @type {Branch} */ ({ kind: "array", entries: [] });
  /** @type {{ branch: Branch, key: string | null, expects: string }[]} */
  const open = [{ branch: root, key: null, expects: "value" }];
  TOKEN.lastIndex = 0;
  for (let end = 0; ; ) {
    const top = open[open.length - 1];
    if (open.length === 1 && top.expects !== "value") break;
    TOKEN.lastIndex = end;
    const token = TOKEN.exec(text);
    if (!token) return null;
    end = TOKEN.lastIndex;
    const [, string, number, word, mark] = token;
    if (mark === "}" || mark === "]") {
      const isObject = mark === "}";
      const mayClose = top.expects === "comma" || (top.branch.entries.length === 0 && top.expects !== "colon" && !top.key);
      if (open.length === 1 || isObject !== (top.branch.kind === "object") || !mayClose) return null;
      open.pop();
    } else if (mark === "," || mark === ":") {
      if (top.expects !== (mark === "," ? "comma" : "colon")) return null;
      top.expects = mark === "," && top.branch.kind === "object" ? "key" : "value";
      if (mark === ",") top.key = null;
    } else if (top.expects === "key") {
      if (!string) return null;
      top.key = string;
      top.expects = "colon";
    } else if (top.expects === "value") {
      /** @type {Node} */
      const node = mark
        ? { kind: mark === "{" ? "object" : "array", entries: [] }
        : { kind: string ? "string" : number ? "number" : "word", text: string ?? number ?? word };
      top.branch.entries.push({ key: top.key, node });
      top.expects = "comma";
      if ("entries" in node) open.push({ branch: node, key: null, expects: mark === "{" ? "key" : "value" });
    } else {
      return null;
    }
    if (open.length === 1 && root.entries.length === 1) {
      SPACE.lastIndex = end;
      return SPACE.test(text) ? root.entries[0].node : null;
    }
  }
  return null;
}

/** Serializes a tree using its original tokens. @param {Node} node @returns {string} */
export function written(node) {
  if ("text" in node) return node.text;
  const [first, last] = node.kind === "object" ? "{}" : "[]";
  return first + node.entries.map(({ key, node: child }) => (key === null ? "" : `${key}: `) + written(child)).join(", ") + last;
}

/**
 * Returns the JSON text at a path of keys, or "" if the path doesn't exist.
 * @param {string} text @param {string[]} keys @returns {string}
 */
export function partOf(text, ...keys) {
  let node = parseTree(text);
  for (const wanted of keys) {
    node = (node && "entries" in node && node.entries.find(({ key }) => key === JSON.stringify(wanted))?.node) || null;
  }
  return node ? written(node) : "";
}

/**
 * Returns an entry's path in JavaScript notation, such as `items[2].name`.
 * @param {string} path @param {string | null} key @param {number} index
 */
function pathTo(path, key, index) {
  if (key === null) return `${path}[${index}]`;
  const name = key.slice(1, -1);
  return /^[A-Za-z_$][\w$]*$/.test(name) ? `${path}${path && "."}${name}` : `${path}[${key}]`;
}

/**
 * Searches keys and scalar values for a substring, ignoring case.
 * @param {Node} tree @param {string} text @param {number} most
 * @returns {{ path: string, node: Node }[]}
 */
export function find(tree, text, most) {
  const wanted = text.toLowerCase();
  const found = [];
  const open = [{ path: "", key: /** @type {string | null} */ (null), node: tree }];
  while (open.length && found.length < most) {
    const { path, key, node } = /** @type {typeof open[0]} */ (open.pop());
    if (`${key ?? ""} ${"text" in node ? node.text : ""}`.toLowerCase().includes(wanted)) found.push({ path, node });
    if ("text" in node) continue;
    for (let index = node.entries.length - 1; index >= 0; index -= 1) {
      const { key: name, node: child } = node.entries[index];
      open.push({ path: pathTo(path, name, index), key: name, node: child });
    }
  }
  return found;
}

/**
 * Returns a one-line preview of a tree, truncated to about `length` characters.
 * @param {Node} node @param {number} length @returns {string}
 */
export function summary(node, length) {
  if ("text" in node) return node.text.length > length ? `${node.text.slice(0, length)}…` : node.text;
  const [first, last] = node.kind === "object" ? "{}" : "[]";
  let text = first;
  for (const { key, node: child } of node.entries) {
    if (text.length >= length) return `${text}…${last}`;
    const value = "text" in child ? summary(child, Math.max(8, length - text.length)) : child.kind === "object" ? "{…}" : "[…]";
    text += `${text.length > 1 ? ", " : ""}${key === null ? "" : `${key}: `}${value}`;
  }
  return text + last;
}

const HIDDEN = /[\u0000-\u0008\u000b-\u001f\u007f-\u009f\u00ad\u061c\u200b-\u200f\u2028-\u202e\u2060-\u206f\ufeff]/g;

/**
 * Escapes control characters that could hide or reorder the surrounding text.
 * @param {string} text @returns {string}
 */
export const visible = (text) =>
  text.replace(HIDDEN, (found) => `\u27e8U+${found.charCodeAt(0).toString(16).toUpperCase().padStart(4, "0")}\u27e9`);
