// A list with cursor-based pagination.

import { useState } from "../vendor/libraries.js";
import { get } from "./api.js";
import { html } from "./html.js";

/**
 * Shows the live first page, with a button that loads more. Pass `target` as the `key` too, so that
 * changing it resets the list.
 * @param {{ first: any, target: string, rows: string, next: string, show: any }} props  `rows` and `next` are the names of a page's row and cursor fields.
 */
export function Paged({ first, target, rows, next, show: Show }) {
  const [more, setMore] = useState(/** @type {any[]} */ ([]));
  const { [next]: after } = more.at(-1) ?? first;
  const load = async () => setMore([...more, await get(`${target}&after=${encodeURIComponent(after)}`)]);
  return html`<${Show} rows=${[first, ...more].flatMap((page) => page[rows])} />
    ${after && html`<p class="older"><button type="button" onClick=${load}>Show more</button></p>`}`;
}
