// Turns plain text from a search box into filters for invocations.

import { encodeLabel, formatFilter } from "./filters.js";
import { targetFilter } from "./places.js";

const LABELS_MAX = 3;
const LABEL = /^[\w.-]+=./;

/** @typedef {{ name: string, filter: Record<string, string>, isExact?: boolean }} Suggestion */

/** @param {Record<string, string>} filter @returns {Suggestion} */
const suggestion = (filter) => ({ name: formatFilter(filter), filter });

/**
 * Returns a filter for each service, handler, target and deployment among the results of a search.
 * @param {string} text @param {any[]} hits @returns {Suggestion[]}
 */
export function nameFilters(text, hits) {
  const found = hits.flatMap((hit) => {
    const { kind, name, service, handler, is_exact: isExact } = hit;
    const target = targetFilter(hit);
    if (target) return { ...suggestion(target), isExact };
    if (kind === "handler") return { ...suggestion(text.includes("/") ? { service, handler } : { handler }), isExact };
    return kind === "service" || kind === "deployment" ? { ...suggestion({ [kind]: name }), isExact } : [];
  });
  return [...new Map(found.map((each) => [each.name, each])).values()];
}

/**
 * Returns a filter for each label among the results of a search. A label counts as an exact match
 * only if nothing else does, because its value is often a key or a name too.
 * @param {any[]} hits @returns {Suggestion[]}
 */
export function labelFilters(hits) {
  const isExact = hits.every((hit) => hit.kind === "label" || !hit.is_exact);
  return hits.filter(({ kind }) => kind === "label").map(({ name }) => ({ ...suggestion({ label: encodeLabel(name) }), isExact }));
}

/**
 * Returns the filters that treat the text as a key, an error or a label. A label filter needs both
 * a name and a value, so the labels of some invocations supply the missing half. Labels that are
 * among the search results `hits` are omitted.
 * @param {string} text @param {{ labels?: Record<string, string> }[]} invocations @param {any[]} hits @returns {Suggestion[]}
 */
export function textFilters(text, invocations, hits) {
  const known = invocations.flatMap(({ labels }) => Object.entries(labels ?? {}).map((pair) => pair.join("=")));
  const labels = LABEL.test(text) ? [text] : known.filter((label) => label.toLowerCase().includes(text.toLowerCase()));
  const others = labels.filter((label) => !hits.some(({ kind, name }) => kind === "label" && name === label));
  const closest = [...new Set(others)].sort((one, other) => one.length - other.length).slice(0, LABELS_MAX);
  return [suggestion({ key: text }), suggestion({ error: text }), ...closest.map((label) => suggestion({ label: encodeLabel(label) }))];
}
