// Converts an object's state values for editing, and back.

import { parseTree } from "./json-text.js";

// The Python SDK records a value's types as whitespace at its end. See sdk/serialization/shapes.py.
const SHAPE = /\r\t\r\t[ \t\n\r]+(?=[\]}]?$)/;
const BY_POSITION = [...'["|"'].map((each) => [6, 4, 2, 0].map((shift) => " \t\n\r"[(each.charCodeAt(0) >> shift) & 3]).join("")).join("");

/** @typedef {{ name: string, size: number, value?: string, value_base64?: string }} Entry
 * @typedef {string | number[] | null} Value  Text, a list of bytes, or null if there is no value. */

/** Returns an entry's value in the format that the admin API accepts. @param {Entry | undefined} entry @returns {Value} */
export const valueOf = (entry) => (entry ? entry.value ?? octets(entry.value_base64 ?? "") : null);

/** Returns a value as it is shown for editing. @param {string} stored */
export const withoutShape = (stored) => stored.replace(SHAPE, "");

/**
 * Returns an edited value with the Python types of the stored one, or null if they no longer fit.
 * @param {string} stored @param {string} edited
 */
export function withShapeOf(stored, edited) {
  const shape = SHAPE.exec(stored)?.[0];
  const [before, after] = shape ? [parseTree(stored), parseTree(edited)] : [];
  if (!shape || !before) return edited;
  if (!after || before.kind !== after.kind) return null;
  if (shape.includes(BY_POSITION) && outline(before) !== outline(after)) return null;
  return edited.trim().replace(/\s*([\]}]?)$/, (_, bracket) => shape + bracket);
}

/** Returns a value's keys, lengths and kinds. @param {import("./json-text.js").Node} node @returns {string} */
function outline(node) {
  if (!("entries" in node)) return node.text === "null" ? "null" : node.kind;
  return `[${node.entries.map((each) => `${each.key}${outline(each.node)}`)}]`;
}

/** @param {string} base64 @returns {number[]} */
const octets = (base64) => [...atob(base64)].map((each) => each.charCodeAt(0));
