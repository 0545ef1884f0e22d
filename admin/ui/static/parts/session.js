// The current session: details of the node, and the user's permissions.

import { signal } from "../vendor/libraries.js";

/** The session from the admin API, or null until it has loaded. */
export const session = signal(/** @type {any} */ (null));

/**
 * Whether the user has a permission. This is assumed until the session has loaded.
 * @param {string} right  The permission's name.
 */
export const may = (right) => session.value === null || session.value.rights.includes(right);

/**
 * Expands the link templates for external tools, omitting those with a missing placeholder value.
 * @param {Record<string, string | undefined>} values
 * @returns {{ name: string, url: string }[]}
 */
export function linksFor(values) {
  return (session.value?.links ?? []).flatMap((/** @type {{ name: string, url: string }} */ { name, url }) => {
    const isFitting = [...url.matchAll(/\{(\w+)\}/g)].every(([, word]) => values[word]);
    const filled = url.replace(/\{(\w+)\}/g, (_, word) => encodeURIComponent(values[word] ?? ""));
    return isFitting && /^https?:\/\//.test(filled) ? [{ name, url: filled }] : [];
  });
}
