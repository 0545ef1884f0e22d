// User preferences, such as the theme, time zone, density and shortcuts, saved in local storage.

import { effect, signal } from "../vendor/libraries.js";

const STORE = "perdure";
// The settings that only affect how pages look. All others may hold a user's data.
const PREFERENCES = ["theme", "density", "zone", "keys", "live", "columns", "widths"];
const DEFAULTS = {
  ...{ theme: "", density: "", zone: "", keys: true, live: true, user: "anonymous" },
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

/** @param {typeof DEFAULTS} all */
function save(all) {
  try {
    localStorage.setItem(STORE, JSON.stringify(all));
  } catch {
    // If storage is unavailable, settings last until the page is closed.
  }
}

/** Updates and saves the given settings. @param {Partial<typeof DEFAULTS>} changes */
export function choose(changes) {
  settings.value = { ...settings.value, ...changes };
  // Only the changes are saved, so that this tab can't bring back what another has cleared.
  save({ ...read(), ...changes });
}

/** Clears all saved settings. */
export function forgetAll() {
  settings.value = { ...DEFAULTS, user: settings.value.user };
  save(settings.value);
}

/**
 * Records who is using the browser, and clears the history of anyone else.
 * @param {string} user  The user's name, or an empty string if nobody is signed in.
 */
export function claim(user) {
  /** @param {typeof DEFAULTS} all */
  const own = (all) => all.user === user ? all : { ...DEFAULTS, ...Object.fromEntries(Object.entries(all).filter(([name]) => PREFERENCES.includes(name))), user };
  const saved = read();
  if (saved.user !== user) save(own(saved));
  settings.value = own(settings.peek());
}

/** Calls `listener` when the user changes in another tab. @param {() => void} listener */
export function onOtherUser(listener) {
  addEventListener("storage", () => read().user === settings.peek().user || listener());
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
