// SQL syntax highlighting and autocompletion.

const WORDS = new Set(
  `all and as asc between by case cast count cross date_bin desc describe distinct else end except exists explain false filter from full group
  having in inner intersect interval is join left like limit max min not null now offset on or order outer over partition right select show sum
  tables then true union using values when where with avg`.split(/\s+/),
);
const TOKEN = /(--[^\n]*|\/\*[\s\S]*?(?:\*\/|$))|('(?:[^']|'')*'?)|("(?:[^"]|"")*"?|[A-Za-z_][\w$]*)|(\d+(?:\.\d+)?)|(\s+|[^\s\w])/g;
const FOUND_MAX = 8;

/** @typedef {{ kind: "word" | "name" | "string" | "number" | "comment" | "", text: string }} Piece */

/** @param {string} text @returns {Piece[]} */
export const pieces = (text) => [...text.matchAll(TOKEN)].map(([all, comment, string, name, number]) => {
  const kind = comment ? "comment" : string ? "string" : number ? "number" : !name ? "" : WORDS.has(name.toLowerCase()) ? "word" : "name";
  return { kind, text: all };
});

/** @typedef {{ table: string, column: string }} Column */

/**
 * Returns completions for the word before the caret. Columns of the statement's tables come first,
 * followed by table names.
 * @param {string} text @param {number} caret @param {Column[]} columns @returns {{ name: string, begun: number }[]}  `begun` is the length of the typed prefix.
 */
export function completions(text, caret, columns) {
  const [begun] = /[A-Za-z_][\w$]*$/.exec(text.slice(0, caret)) ?? [""];
  if (!begun) return [];
  const used = new Set(pieces(text).filter(({ kind }) => kind === "name").map((piece) => piece.text));
  const tables = [...new Set(columns.map(({ table }) => table))];
  const near = columns.filter(({ table }) => used.has(table)).map(({ column }) => column);
  const all = [...new Set([...near, ...tables, ...(near.length ? [] : columns.map(({ column }) => column))])];
  return all.filter((name) => name !== begun && name.startsWith(begun.toLowerCase())).slice(0, FOUND_MAX).map((name) => ({ name, begun: begun.length }));
}
