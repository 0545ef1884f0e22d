// The column layout of the invocation list, in the form in which a URL carries it.

/** @typedef {{ columns: string[], widths: Record<string, number> }} Layout */

export const WIDTH_MIN = 64;
export const WIDTH_MAX = 1200;

/** @param {number} width */
export const clampWidth = (width) => Math.min(Math.max(Math.round(width), WIDTH_MIN), WIDTH_MAX);

/** Returns the layout in a URL's query, or null if it has none. @param {URLSearchParams} query @returns {Layout | null} */
export function layoutOf(query) {
  if (!query.has("columns") && !query.has("widths")) return null;
  const widths = [...(query.get("widths") ?? "").matchAll(/([a-z]+)-(\d+)/g)].map(([, name, width]) => [name, clampWidth(Number(width))]);
  return { columns: query.get("columns")?.match(/[a-z]+/g) ?? [], widths: Object.fromEntries(widths) };
}

/** Returns a copy of a query with the given layout. @param {URLSearchParams} query @param {Layout} layout */
export function withLayout(query, { columns, widths }) {
  const changed = new URLSearchParams(query);
  for (const [name, values] of Object.entries({ columns, widths: Object.entries(widths).map((pair) => pair.join("-")) })) {
    if (values.length) changed.set(name, values.join(","));
    else changed.delete(name);
  }
  return changed;
}
