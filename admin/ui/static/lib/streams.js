// Accumulates the messages or text received from a stream.

/** @typedef {{ kind: "messages", items: any[] } | { kind: "text", text: string }} Content */

const KEPT = 2000;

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
  return content.kind === "text" ? { ...content, text: content.text + data } : { ...content, items: [...content.items, ...JSON.parse(data)] };
}

/**
 * Truncates the content after a retried step has rewound the stream.
 * @param {Content} content @param {number} length  The number of messages or bytes to keep. @returns {Content}
 */
export function rewound(content, length) {
  if (content.kind === "messages") return { ...content, items: content.items.slice(0, length) };
  return { ...content, text: new TextDecoder().decode(new TextEncoder().encode(content.text).slice(0, length)) };
}

/**
 * Formats the content for display. Only the latest messages are shown, one per line unless they are
 * all strings.
 * @param {Content} content @returns {string}
 */
export function textOf(content) {
  if (content.kind === "text") return content.text;
  const shown = content.items.slice(-KEPT);
  return shown.every((item) => typeof item === "string") ? shown.join("") : shown.map((item) => JSON.stringify(item)).join("\n");
}
