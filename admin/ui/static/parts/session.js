// The current session: details of the node, and the user's permissions.

import { signal } from "../vendor/libraries.js";
import { claim } from "./settings.js";

/** The session from the admin API, or null until it has loaded. */
export const session = signal(/** @type {any} */ (null));

/** The user that this page was drawn for, or null until that is known. @type {string | null} */
let shownTo = null;

/** Puts a session into effect. @param {any} found  Null if the user must sign in. */
export function setSession(found) {
  const user = found?.user ?? "";
  if (user !== shownTo) {
    claim(user);
    // Pages also hold the previous user's data in memory.
    if (shownTo !== null) location.reload();
  }
  shownTo = user;
  session.value = found;
}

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
