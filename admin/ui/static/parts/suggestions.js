// Looks up the plain text in a filter. It follows a single exact match, and otherwise offers filters.

import { useEffect } from "../vendor/libraries.js";
import { encodeLabel, formatFilter, parseFilter } from "../lib/filters.js";
import { labelFilters, nameFilters, textFilters } from "../lib/suggestions.js";
import { get, useData } from "./api.js";
import { Trouble } from "./basics.js";
import { html } from "./html.js";
import { address, go, place } from "./place.js";

const NEWEST = "perdure/invocations?order=newest&limit=50&partial=true";
const NAMES_MAX = 8;

/**
 * Returns the filters that the global search offers for a text.
 * @param {string} text @param {any[]} hits @param {AbortSignal} abort @returns {Promise<import("../lib/suggestions.js").Suggestion[]>}
 */
export async function filtersFor(text, hits, abort) {
  const { parameters, wrong } = parseFilter(text);
  if (wrong.length === 0) return [{ name: formatFilter(parameters), filter: parameters }];
  const { invocations } = await get(NEWEST, abort);
  return [...textFilters(text, invocations, hits), { name: `label:…=${text}`, filter: { q: text } }];
}

/** Returns the list's URL with a filter in place of the plain text. @param {Record<string, string>} filter */
function narrowed(filter) {
  const query = Object.fromEntries(place.value.query);
  return address(["invocations"], { ...query, ...filter, label: [query.label, filter.label].filter(Boolean).join(","), q: undefined });
}

/** @param {{ text: string }} props */
export function Suggestions({ text }) {
  const found = useData(`perdure/find?q=${encodeURIComponent(text)}`, { every: 0 });
  const newest = useData(NEWEST, { every: 0 });
  /** @type {any[]} */
  const hits = found.value?.hits ?? [];
  const filters = [...nameFilters(text, hits).slice(0, NAMES_MAX), ...labelFilters(hits), ...textFilters(text, newest.value?.invocations ?? [], hits)];
  const links = [
    // An idempotency key, such as an order number, is often a key or a label too.
    ...hits.filter((hit) => hit.invocation).map(({ kind, invocation: { id, target } }) => ({ name: target, href: address(["invocations", id]), isExact: kind !== "idempotency-key" })),
    ...filters.map(({ name, filter, isExact }) => ({ name, href: narrowed(filter), isExact })),
  ];
  const exact = links.filter(({ isExact }) => isExact);
  const match = exact.length === 1 ? exact[0].href : "";
  useEffect(() => void (match && go(match, { replace: true })), [match]);
  if (found.error) return html`<${Trouble} error=${found.error} />`;
  if (!found.value || match) return null;

  /** @param {any} event */
  function filterByLabel(event) {
    event.preventDefault();
    go(narrowed({ label: encodeLabel(`${event.target.elements.label.value.trim()}=${text}`) }));
  }

  return html`<form class="suggestions" aria-label="Suggested filters" onSubmit=${filterByLabel}>
    <span role="status">Choose how to search for “${text}”:</span>
    ${links.map(({ name, href }) => html`<a key=${href} href=${href}><code>${name}</code></a>`)}
    <code>label:<input name="label" required placeholder="name" aria-label="Label name" autocapitalize="off" />=${text}</code>
  </form>`;
}
