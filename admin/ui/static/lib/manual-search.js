// Full-text search in the manual.

import { blocks, inline } from "./markdown.js";

/**
 * A section of a page. `title` is the page's title.
 * @typedef {{ page: string, id: string, title: string, heading: string, text: string }} Part
 * @typedef {import("./markdown.js").Block} Block
 */

const EXCERPT_CHARS = 200;
const FOUND_MAX = 50;

/**
 * Splits all pages into sections.
 * @param {Record<string, string>} pages  Markdown by name, such as `errors/REQ0014`. @returns {Part[]}
 */
export function partsOf(pages) {
  return Object.entries(pages).flatMap(([page, markdown]) => {
    /** @type {Part[]} */
    const found = [];
    for (const block of blocks(markdown)) {
      if (block.kind === "heading") {
        const heading = plain(block.text);
        found.push({ page, id: found.length ? block.id : "", title: found[0]?.title ?? heading, heading, text: "" });
      } else if (found.length) {
        found[found.length - 1].text += `${textOf(block)} `;
      }
    }
    return found;
  });
}

/**
 * Returns the sections that contain every search word, ranking heading matches first.
 * @param {Part[]} parts @param {string} wanted @returns {(Part & { excerpt: string })[]}
 */
export function find(parts, wanted) {
  const words = wanted.toLowerCase().split(/\s+/).filter(Boolean);
  if (!words.length) return [];
  return parts
    .map((part) => ({ part, text: part.text.toLowerCase(), heading: part.heading.toLowerCase(), title: part.title.toLowerCase() }))
    .filter(({ text, heading, title }) => words.every((word) => text.includes(word) || heading.includes(word) || title.includes(word)))
    .map(({ part, text, heading, title }) => {
      const rank = words.reduce((sum, word) => sum + (heading.includes(word) ? 3 : 0) + (title.includes(word) ? 1 : 0), 0);
      const first = Math.min(...words.map((word) => text.indexOf(word)).filter((at) => at >= 0), text.length);
      return { rank, found: { ...part, excerpt: excerpt(part.text, first) } };
    })
    .sort((a, b) => b.rank - a.rank)
    .slice(0, FOUND_MAX)
    .map(({ found }) => found);
}

/**
 * Returns the text around an offset, or the start of the text if the offset is past the end.
 * @param {string} text @param {number} at
 */
function excerpt(text, at) {
  const from = at >= text.length ? 0 : Math.max(0, text.lastIndexOf(" ", Math.max(0, at - EXCERPT_CHARS / 4)));
  const shown = text.slice(from, from + EXCERPT_CHARS).trim();
  return (from ? "… " : "") + shown + (from + EXCERPT_CHARS < text.length ? " …" : "");
}

/** @param {Block} block @returns {string} */
function textOf(block) {
  if (block.kind === "table") return [block.head, ...block.rows].flat().map(plain).join(" ");
  if (block.kind === "list") return block.items.flat().map(textOf).join(" ");
  return block.kind === "code" ? block.text : plain(block.text);
}

/** Strips inline Markdown formatting. @param {string} line @returns {string} */
const plain = (line) => inline(line).map(({ kind, text }) => (kind === "text" || kind === "code" ? text : plain(text))).join("");
