// The global search box for ids, keys, labels, services, handlers and pages. Exact matches come first.

import { useEffect, useState } from "../vendor/libraries.js";
import { encodeLabel } from "../lib/filters.js";
import { PAGES } from "../lib/pages.js";
import { placeOf, targetFilter } from "../lib/places.js";
import { Status } from "./basics.js";
import { get } from "./api.js";
import { Combobox } from "./combobox.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { address, go } from "./place.js";

const WAIT_MS = 150;
const SHOWN_MAX = 12;
const NEWEST = 6;

/** @typedef {import("../lib/places.js").Hit & { filter?: Record<string, string> }} Hit */

/** Returns the URL of a search result. @param {Hit} hit */
function addressOf(hit) {
  if (hit.kind === "page") return PAGES.find((page) => page.name === hit.name)?.path || "./";
  const filter = hit.filter ?? (hit.kind === "handler" && targetFilter(hit));
  if (filter) return address(["invocations"], filter);
  const { parts, query } = placeOf(hit);
  return address(parts(hit), query?.(hit));
}

/** Returns the newest invocations that match a filter. @param {Record<string, string>} filter @param {AbortSignal} abort @returns {Promise<Hit[]>} */
async function findNewest(filter, abort) {
  const { invocations } = await get(`perdure/invocations?order=newest&limit=${NEWEST}&partial=true&${new URLSearchParams(filter)}`, abort);
  return invocations.map((/** @type {any} */ each) => ({ kind: "invocation", name: each.target, invocation: each }));
}

/**
 * Runs a search. An object key, a target or a label also finds its newest invocations, which are usually what
 * the user wants. Unless it is an ID or a name, filters for the text follow the results.
 * @param {string} text @param {AbortSignal} abort @returns {Promise<Hit[]>}
 */
async function find(text, abort) {
  const [{ hits: all }, keyed] = await Promise.all([get(`perdure/find?q=${encodeURIComponent(text)}`, abort), findNewest({ key: text }, abort)]);
  /** @type {Hit[]} */
  const hits = all.filter((/** @type {Hit} */ hit) => placeOf(hit)); // A newer node may return unknown kinds.
  const target = hits.map(targetFilter).find(Boolean);
  const newest = target ? [...(await findNewest(target, abort)), ...keyed] : keyed;
  const label = hits.find(({ kind }) => kind === "label");
  const shown = new Set([...newest, ...hits].map((hit) => hit.invocation?.id));
  const labelled = (label ? await findNewest({ label: encodeLabel(label.name) }, abort) : []).filter((hit) => !shown.has(hit.invocation.id));
  const pages = PAGES.filter((page) => page.name.toLowerCase().startsWith(text.toLowerCase())).map((page) => ({ kind: "page", name: page.name }));
  const manual = hits.filter((/** @type {Hit} */ { kind }) => kind === "error-code").map((/** @type {Hit} */ { name }) => ({ kind: "manual", name }));
  const isFound = hits.some((/** @type {any} */ hit) => hit.is_exact && !["object", "idempotency-key", "label"].includes(hit.kind));
  const filters = isFound ? [] : await (await import("./suggestions.js")).filtersFor(text, hits, abort);
  return [...[...newest, ...manual, ...hits, ...labelled, ...pages].slice(0, SHOWN_MAX), ...filters.map((each) => ({ kind: "filter", ...each }))];
}

export function Search() {
  const [text, setText] = useState("");
  const [found, setFound] = useState({ wanted: "", hits: /** @type {Hit[]} */ ([]) });
  const wanted = text.trim();
  const hits = wanted && found.wanted === wanted ? found.hits : null;
  useEffect(() => {
    if (!wanted) return undefined;
    const abort = new AbortController();
    const timer = setTimeout(() => {
      find(wanted, abort.signal).then((hits) => setFound({ wanted, hits }), () => abort.signal.aborted || setFound({ wanted, hits: [] }));
    }, WAIT_MS);
    return () => {
      clearTimeout(timer);
      abort.abort();
    };
  }, [wanted]);
  return html`<div class="search">
    <${Icon} name="search" />
    <${Combobox} field=${{ id: "search", type: "search", placeholder: "Search IDs, keys, labels …", "aria-label": "Search" }}
      text=${text} onText=${setText} choices=${hits} list="Search results" none="The search failed. Try again." prefers=${true}
      onChoose=${(/** @type {Hit} */ hit) => go(addressOf(hit))}>
      ${(/** @type {Hit} */ hit) => html`<${Icon} name=${hit.filter ? "search" : hit.kind === "page" ? "right" : placeOf(hit).icon} />
        <span class="choice-text">${hit.invocation?.target ?? (hit.kind === "object" ? `${hit.service}/${hit.key}` : hit.name)}</span>
        ${hit.invocation ? html`<${Status} of=${hit.invocation} />` : html`<span class="muted">${hit.kind.replaceAll("-", " ")}</span>`}`}
    <//>
    <kbd aria-hidden="true">/</kbd>
  </div>`;
}
