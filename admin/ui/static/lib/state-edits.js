// Builds edits of an object's state. An edit always replaces the entire state.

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

/** @param {string} base64 @returns {number[]} */
const octets = (base64) => [...atob(base64)].map((each) => each.charCodeAt(0));
