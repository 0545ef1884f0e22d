// Builds edits of an object's state. An edit always replaces the entire state.

import { parseTree } from "./json-text.js";

// The Python SDK records a value's types as whitespace at its end. See sdk/serialization/shapes.py.
const SHAPE = /\r\t\r\t[ \t\n\r]+(?=[\]}]?$)/;
const BY_POSITION = [...'["|"'].map((each) => [6, 4, 2, 0].map((shift) => " \t\n\r"[(each.charCodeAt(0) >> shift) & 3]).join("")).join("");

/** @typedef {{ name: string, size: number, value?: string, value_base64?: string }} Entry
 * @typedef {Record<string, string | number[]>} NewState  Each value is text or a list of bytes. */

/**
 * Converts state entries to the format that the admin API accepts.
 * @param {Entry[]} entries @returns {NewState}
 */
export function whole(entries) {
  return Object.fromEntries(entries.map(({ name, value, value_base64: base64 }) => [name, value ?? octets(base64 ?? "")]));
}

/**
 * Returns the state with one value replaced, or removed if `value` is null.
 * @param {Entry[]} entries @param {string} name @param {string | null} value
 */
export function withValue(entries, name, value) {
  const state = whole(entries);
  if (value === null) delete state[name];
  else state[name] = value;
  return state;
}

/**
 * Whether the stored entries are equal to `state`.
 * @param {Entry[]} entries @param {NewState} state
 */
export function isSame(entries, state) {
  const found = whole(entries);
  const names = Object.keys(found);
  return names.length === Object.keys(state).length && names.every((name) => String(found[name]) === String(state[name]));
}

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
