// Turns plain text from a search box into filters for invocations.

import { encodeLabel, formatFilter } from "./filters.js";

const LABELS_MAX = 3;
const LABEL = /^[\w.-]+=./;

/** @typedef {{ name: string, filter: Record<string, string>, isExact?: boolean }} Suggestion */

/** @param {Record<string, string>} filter @returns {Suggestion} */
const suggestion = (filter) => ({ name: formatFilter(filter), filter });

/**
 * Returns a filter for each service, handler and deployment among the results of a search.
 * @param {string} text @param {any[]} hits @returns {Suggestion[]}
 */
export function nameFilters(text, hits) {
  const found = hits.flatMap(({ kind, name, service, handler, is_exact: isExact }) => {
    if (kind === "handler") return { ...suggestion(text.includes("/") ? { service, handler } : { handler }), isExact };
    return kind === "service" || kind === "deployment" ? { ...suggestion({ [kind]: name }), isExact } : [];
  });
  return [...new Map(found.map((each) => [each.name, each])).values()];
}

/**
 * Returns the filters that treat the text as a key, an error or a label. A label filter needs both
 * a name and a value, so the labels of some invocations supply the missing half.
 * @param {string} text @param {{ labels?: Record<string, string> }[]} invocations @returns {Suggestion[]}
 */
export function textFilters(text, invocations) {
  const known = invocations.flatMap(({ labels }) => Object.entries(labels ?? {}).map((pair) => pair.join("=")));
  const labels = LABEL.test(text) ? [text] : known.filter((label) => label.toLowerCase().includes(text.toLowerCase()));
  const closest = [...new Set(labels)].sort((one, other) => one.length - other.length).slice(0, LABELS_MAX);
  return [suggestion({ key: text }), suggestion({ error: text }), ...closest.map((label) => suggestion({ label: encodeLabel(label) }))];
}
