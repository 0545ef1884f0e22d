// Finds timestamps and invocation ids in server messages, so that pages can format and link them.

const FOUND = /(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(?:\.\d+)?Z)|(inv_[0-9A-Za-z]{20,60})/g;

/** @typedef {{ kind: "text" | "time" | "invocation", text: string }} Piece */

/**
 * Splits a message into plain text, timestamps and invocation ids.
 * @param {string} sentence @returns {Piece[]}
 */
export function pieces(sentence) {
  /** @type {Piece[]} */
  const found = [];
  let end = 0;
  for (const match of sentence.matchAll(FOUND)) {
    if (match.index > end) found.push({ kind: "text", text: sentence.slice(end, match.index) });
    found.push({ kind: match[1] ? "time" : "invocation", text: match[0] });
    end = match.index + match[0].length;
  }
  if (end < sentence.length) found.push({ kind: "text", text: sentence.slice(end) });
  return found;
}

/** Removes parenthesized invocation ids and awakeable ids. @param {string} sentence */
export const withoutIds = (sentence) =>
  sentence.replace(/ \(inv_[0-9A-Za-z]+\)/g, "").replace(/\bawakeable (sign|prom)_[0-9A-Za-z_-]+/g, "an awakeable");

/** Capitalizes the first letter. @param {string} sentence */
export const capital = (sentence) => sentence.charAt(0).toUpperCase() + sentence.slice(1);
