// A parser for the manual's subset of Markdown: headings, paragraphs, lists, tables and code.

/** @typedef {{ kind: "heading", level: number, id: string, text: string } | { kind: "text", text: string } | { kind: "code", text: string }
 *   | { kind: "list", isOrdered: boolean, items: Block[][] } | { kind: "table", head: string[], rows: string[][] }} Block
 * @typedef {{ kind: "text" | "code" | "strong" | "em", text: string } | { kind: "link", text: string, target: string }} Piece */

const CHANGELOG = "CHANGELOG";
const FENCE = /^\s*```/;
const HEADING = /^(#{1,6}) +(.+)$/;
const ITEM = /^( *)([-*]|\d+\.) +/;
const PIECE = /`` (.+?) ``|`([^`]+)`|\*\*(.+?)\*\*|\*([^*\s][^*]*)\*|(!?)\[((?:`[^`]*`|[^\]`])*)\]\(([^)\s]+)\)|<(https?:[^>]+)>/;

/** Parses a document into blocks. @param {string} text @returns {Block[]} */
export function blocks(text) {
  const lines = text.replace(/^---\n[^]*?\n---\n|<!--[^]*?-->/g, "").split("\n");
  /** @type {Block[]} */
  const found = [];
  /**
   * Consumes lines for as long as they match a predicate.
   * @param {(line: string) => boolean} fits
   */
  const take = (fits) => {
    const end = lines.findIndex((line) => !fits(line));
    return lines.splice(0, end < 0 ? lines.length : end);
  };
  while (lines.length > 0) {
    const [line] = lines;
    const heading = HEADING.exec(line);
    if (FENCE.test(line)) {
      lines.shift();
      const code = take((each) => !FENCE.test(each));
      lines.shift();
      found.push({ kind: "code", text: code.join("\n") });
    } else if (heading) {
      lines.shift();
      found.push({ kind: "heading", level: heading[1].length, id: slug(heading[2]), text: heading[2] });
    } else if (line.startsWith("|")) {
      const [head, , ...rows] = take((each) => each.startsWith("|")).map(cells);
      found.push({ kind: "table", head, rows });
    } else if (ITEM.test(line)) {
      const isOrdered = /^ *\d/.test(line);
      found.push({ kind: "list", isOrdered, items: items(take((each) => ITEM.test(each) || /^\s/.test(each) || !each)) });
    } else if (line.trim()) {
      found.push({ kind: "text", text: take((each) => Boolean(each.trim()) && !/^(\||#{1,6} |\s*```)/.test(each) && !ITEM.test(each)).join(" ") });
    } else {
      lines.shift();
    }
  }
  return found;
}

/**
 * Parses a list into items, each of which consists of blocks.
 * @param {string[]} lines @returns {Block[][]}
 */
function items(lines) {
  /** @type {string[][]} */
  const found = [];
  const indent = ITEM.exec(lines[0])?.[1].length ?? 0;
  let width = 0;
  for (const line of lines) {
    const mark = ITEM.exec(line);
    if (mark && mark[1].length === indent) {
      width = mark[0].length;
      found.push([line.slice(width)]);
    } else {
      found[found.length - 1].push(/^ *$/.test(line.slice(0, width)) ? line.slice(width) : line.trimStart());
    }
  }
  return found.map((each) => blocks(each.join("\n")));
}

/**
 * Splits a table row into cells. A pipe that is escaped or inside code isn't a separator.
 * @param {string} line
 */
const cells = (line) => [...line.matchAll(/\|((?:\\\||`[^`]*`|[^|])+)(?=\|)/g)].map(([, cell]) => cell.trim().replaceAll("\\|", "|"));

/** Returns a heading's anchor. @param {string} text */
const slug = (text) => text.toLowerCase().replace(/[^\p{L}\p{N}\s_-]/gu, "").trim().replace(/\s/g, "-");

/** Parses inline formatting into spans, omitting images. @param {string} text @returns {Piece[]} */
export function inline(text) {
  /** @type {Piece[]} */
  const found = [];
  for (let rest = text; rest; ) {
    const next = PIECE.exec(rest);
    const plain = next ? rest.slice(0, next.index) : rest;
    if (plain) found.push({ kind: "text", text: plain });
    if (!next) break;
    const [whole, double, code, strong, em, picture, name, target, bare] = next;
    if (double ?? code) found.push({ kind: "code", text: double ?? code });
    else if (strong) found.push({ kind: "strong", text: strong });
    else if (em) found.push({ kind: "em", text: em });
    else if (bare) found.push({ kind: "link", text: bare, target: bare });
    else if (!picture) found.push({ kind: "link", text: name, target });
    rest = rest.slice(next.index + whole.length);
  }
  return found;
}

/**
 * Resolves a link to a manual page, or returns null if it points outside the manual.
 * @param {string} from  The page with the link, such as `errors/REQ0014`. @param {string} target
 * @returns {{ parts: string[], hash: string } | null}
 */
export function pageOf(from, target) {
  const [path, hash = ""] = target.split("#");
  if (/^\w+:/.test(target) || (path && !path.endsWith(".md"))) return null;
  if (!path) return { parts: from.split("/"), hash };
  // Links are relative to the page's place in the repository, where the changelog is outside docs/.
  const parts = from === CHANGELOG ? [] : ["docs", ...from.split("/").slice(0, -1)];
  for (const part of path.replace(/\.md$/, "").split("/")) {
    if (part !== "..") parts.push(part);
    else if (parts.pop() === undefined) return null;
  }
  if (parts.join("/") === CHANGELOG) return { parts, hash };
  return parts[0] === "docs" ? { parts: parts.slice(1), hash } : null;
}
