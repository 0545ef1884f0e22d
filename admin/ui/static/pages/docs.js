// The manual for this release, served by the node.

import { useEffect, useLayoutEffect, useMemo, useState } from "../vendor/libraries.js";
import { find, partsOf } from "../lib/manual-search.js";
import { blocks, inline, pageOf } from "../lib/markdown.js";
import { Copy, Empty, Heading } from "../parts/basics.js";
import { html } from "../parts/html.js";
import { Icon } from "../parts/icons.js";
import { address, change, place } from "../parts/place.js";

/** @typedef {import("../lib/markdown.js").Block} Block */

const FIRST = "README";

/** @param {{ parts: string[] }} props */
export default function Docs({ parts }) {
  const name = parts.slice(1).join("/") || FIRST;
  const [page, setPage] = useState({ name: "", text: /** @type {string | null} */ ("") });
  useEffect(() => {
    const abort = new AbortController();
    fetch(`manual/${name}.md`, { signal: abort.signal }).then((response) => (response.ok ? response.text() : null)).then(
      (text) => setPage({ name, text }), () => abort.signal.aborted || setPage({ name, text: null }),
    );
    return () => abort.abort();
  }, [name]);
  const found = useMemo(() => blocks(page.text ?? ""), [page.text]);
  const isThere = page.name === name && page.text !== null;
  const wanted = place.value.query.get("find") ?? "";
  useLayoutEffect(() => {
    if (isThere) document.getElementById(decodeURIComponent(location.hash.slice(1)))?.scrollIntoView();
  }, [page]);
  if (page.name !== name) return html`<${Heading} title="Documentation">Documentation<//><p class="loading" role="status">Loading …</p>`;
  if (!isThere) {
    return html`<${Heading} title="Documentation">Documentation<//><${Empty} title="Page not found in this node's documentation."><a href="docs">All pages</a><//>`;
  }
  const [first, ...others] = found;
  const title = first?.kind === "heading" ? first.text : name;
  return html`
    <header class="subject">
      ${name !== FIRST && html`<p class="subject-line muted"><a href="docs">Documentation</a></p>`}
      <${Heading} title=${title.replaceAll("`", "")}><${Text} of=${title} page=${name} /><//>
    </header>
    <div class="filter"><div class="filter-field"><${Icon} name="search" />
      <input type="search" aria-label="Search the documentation" placeholder="Search the documentation" autocomplete="off" spellcheck=${false} value=${wanted}
        onInput=${(/** @type {any} */ event) => change({ find: event.target.value }, { replace: true })} /></div></div>
    <article class="manual">${wanted.trim() ? html`<${Found} wanted=${wanted} />` : html`<${Blocks} of=${others} page=${name} />`}</article>
  `;
}

/** @param {{ wanted: string }} props */
function Found({ wanted }) {
  const [parts, setParts] = useState(/** @type {import("../lib/manual-search.js").Part[] | null} */ (null));
  useEffect(() => {
    fetch("manual/all.json").then((response) => response.json()).then((pages) => setParts(partsOf(pages)), () => setParts([]));
  }, []);
  const found = useMemo(() => find(parts ?? [], wanted), [parts, wanted]);
  if (!parts) return html`<p class="loading" role="status">Loading the search index …</p>`;
  if (!found.length) return html`<${Empty} title="No pages match your search." />`;
  return html`<ul class="found">${found.map(({ page, id, title, heading, excerpt }) => html`<li key=${`${page}#${id}`}>
    <a href=${address(["docs", ...page.split("/")]) + (id && `#${id}`)}>${heading}</a>${heading !== title && html` <span class="muted">in ${title}</span>`}
    <p class="muted">${excerpt}</p></li>`)}</ul>`;
}

/** @param {{ of: Block[], page: string }} props */
function Blocks({ of, page }) {
  return of.map((block) => {
    switch (block.kind) {
      case "heading":
        return html`<${`h${block.level}`} id=${block.id}><${Text} of=${block.text} page=${page} /><//>`;
      case "code":
        return html`<div class="commands"><pre>${block.text}</pre><${Copy} text=${block.text} what="this" /></div>`;
      case "list":
        return html`<${block.isOrdered ? "ol" : "ul"}>${block.items.map((item) => html`<li><${Blocks} of=${item} page=${page} /></li>`)}<//>`;
      case "table":
        return html`<div class="scroll" tabindex="0" role="region" aria-label=${block.head[0] || "Table"}><table class="rows">
          ${block.head.some(Boolean) && html`<thead><tr>${block.head.map((cell) => html`<th><${Text} of=${cell} page=${page} /></th>`)}</tr></thead>`}
          <tbody>${block.rows.map((row) => html`<tr>${row.map((cell) => html`<td><${Text} of=${cell} page=${page} /></td>`)}</tr>`)}</tbody>
        </table></div>`;
      default:
        return html`<p><${Text} of=${block.text} page=${page} /></p>`;
    }
  });
}

/** @param {{ of: string, page: string }} props @returns {any} */
function Text({ of, page }) {
  return inline(of).map((piece) => {
    if (piece.kind === "text") return piece.text;
    if (piece.kind === "code") return html`<code>${piece.text}</code>`;
    if (piece.kind === "link" && piece.text === piece.target) piece.text = piece.text.replace(/\.md$/, "");
    const content = html`<${Text} of=${piece.text} page=${page} />`;
    if (piece.kind !== "link") return html`<${piece.kind}>${content}<//>`;
    const target = pageOf(page, piece.target);
    if (target) return html`<a href=${address(["docs", ...target.parts]) + (target.hash && `#${target.hash}`)}>${content}</a>`;
    return /^https?:/.test(piece.target) ? html`<a href=${piece.target} target="_blank" rel="noreferrer">${content}</a>` : content;
  });
}
