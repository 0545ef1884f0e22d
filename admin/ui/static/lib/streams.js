// Accumulates the messages or text received from a stream.

import { parseTree, written } from "./json-text.js";

/** @typedef {{ kind: "messages", items: string[] } | { kind: "text", text: string }} Content  Each item is a message's JSON text. */

/** @param {string} type  The stream's content type. @returns {Content | null} Null for binary streams, which aren't displayed. */
export function emptyContent(type) {
  if (/^application\/json\b/.test(type)) return { kind: "messages", items: [] };
  return /^text\//.test(type) ? { kind: "text", text: "" } : null;
}

/**
 * Returns the content with an event's data appended.
 * @param {Content} content @param {string} data @returns {Content}
 */
export function added(content, data) {
  if (content.kind === "text") return { ...content, text: content.text + data };
  const batch = parseTree(data);
  const messages = batch && "entries" in batch ? batch.entries.map(({ node }) => written(node)) : [data];
  return { ...content, items: [...content.items, ...messages] };
}

/**
 * Truncates the content after a retried step has rewound the stream.
 * @param {Content} content @param {number} length  The number of messages or bytes to keep. @returns {Content}
 */
export function rewound(content, length) {
  if (content.kind === "messages") return { ...content, items: content.items.slice(0, length) };
  return { ...content, text: new TextDecoder().decode(new TextEncoder().encode(content.text).slice(0, length)) };
}

/** Whether the messages are all strings, and so may be the tokens of one text. @param {Content} content */
export const isJoinable = (content) => content.kind === "messages" && content.items.length > 1 && content.items.every((item) => item.startsWith('"'));

/**
 * Formats the content for display, with one message per line unless they are joined.
 * @param {Content} content @param {{ from?: number, isJoined?: boolean }} [options]  `from` is the index of the first message.
 */
export function textOf(content, { from = 0, isJoined = false } = {}) {
  if (content.kind === "text") return content.text;
  const shown = content.items.slice(from);
  return isJoined ? shown.map((item) => JSON.parse(item)).join("") : shown.join("\n");
}
