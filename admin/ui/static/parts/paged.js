// A list that the node returns page by page.

import { useState } from "../vendor/libraries.js";
import { get } from "./api.js";
import { html } from "./html.js";

/** The first page stays up to date, and a button loads the following ones. Give it its target as `key`.
 * @param {{ first: any, target: string, rows: string, next: string, show: any }} props  `rows`, `next`: fields of a page. */
export function Paged({ first, target, rows, next, show: Show }) {
  const [more, setMore] = useState(/** @type {any[]} */ ([]));
  const { [next]: after } = more.at(-1) ?? first;
  const load = async () => setMore([...more, await get(`${target}&after=${encodeURIComponent(after)}`)]);
  return html`<${Show} rows=${[first, ...more].flatMap((page) => page[rows])} />
    ${after && html`<p class="older"><button type="button" onClick=${load}>Show more</button></p>`}`;
}
