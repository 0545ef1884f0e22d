// User preferences, such as the theme, time zone, density and shortcuts, saved in local storage.

import { effect, signal } from "../vendor/libraries.js";

const STORE = "perdure";
const DEFAULTS = {
  ...{ theme: "", density: "", zone: "", keys: true, live: true },
  ...{ queries: /** @type {string[]} */ ([]), columns: /** @type {string[]} */ ([]) },
  ...{ widths: /** @type {Record<string, number>} */ ({}), inputs: /** @type {Record<string, string>} */ ({}) },
};

/** @returns {typeof DEFAULTS} */
function read() {
  try {
    return { ...DEFAULTS, ...JSON.parse(localStorage.getItem(STORE) || "{}") };
  } catch {
    return { ...DEFAULTS };
  }
}

export const settings = signal(read());

/** Updates and saves the given settings. @param {Partial<typeof DEFAULTS>} changes */
export function choose(changes) {
  settings.value = { ...settings.value, ...changes };
  try {
    localStorage.setItem(STORE, JSON.stringify(settings.value));
  } catch {
    // If storage is unavailable, settings last until the page is closed.
  }
}

/** Clears all saved settings. */
export function forgetAll() {
  localStorage.removeItem(STORE);
  settings.value = { ...DEFAULTS };
}

/**
 * Returns the time zone for Intl, or undefined for the browser's default.
 * @returns {string | undefined}
 */
export const zone = () => settings.value.zone || undefined;

/** Whether the keyboard shortcut dialog is open. */
export const isHelpOpen = signal(false);

/** The current time, updated every second while the page is visible. */
export const now = signal(Date.now());
setInterval(() => document.hidden || (now.value = Date.now()), 1000);

effect(() => {
  const { theme, density } = settings.value;
  document.documentElement.dataset.theme = theme;
  document.documentElement.dataset.density = density;
});
