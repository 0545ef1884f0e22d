// Buttons and form dialogs that submit a change and display any error inline.

import { useLayoutEffect, useRef, useState } from "../vendor/libraries.js";
import { lateError, send } from "./api.js";
import { Trouble } from "./basics.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";

/** What `onSubmit` returns to keep its dialog open, for example after a preview. */
export const KEEP_OPEN = Symbol("keep open");

/**
 * Runs one change at a time, and keeps its error. Mark a busy button with `aria-disabled`, because
 * `disabled` would take away its focus.
 * @param {string} title  Names the change if it fails after its component has gone.
 */
export function useAttempt(title) {
  const [{ isBusy, error }, show] = useState({ isBusy: false, error: /** @type {Error | null} */ (null) });
  const current = useRef({ isBusy: false, isShown: true }).current;
  useLayoutEffect(() => () => void (current.isShown = false), []);

  /** @param {() => unknown} change @param {(result: unknown) => void} [then]  Called after a success, if the component is still there. */
  async function attempt(change, then) {
    if (current.isBusy) return;
    current.isBusy = true;
    show({ isBusy: true, error: null });
    let error = null;
    try {
      const result = await change();
      if (current.isShown) then?.(result);
    } catch (problem) {
      error = /** @type {Error} */ (problem);
      if (!current.isShown && error.name !== "AbortError") lateError.value = new Error(`${title.replace(/\?$/, "")}: ${error.message}`);
    }
    current.isBusy = false;
    show({ isBusy: false, error });
  }

  return { isBusy, error, attempt };
}

/** Keeps the place of a button that doesn't apply now, so that no other button moves there. @param {{ title: string, look?: string }} props */
export const Unavailable = ({ title, look = "" }) => html`<button type="button" class=${`unavailable ${look.includes("in-row") ? "in-row" : ""}`} disabled aria-hidden="true">${title}</button>`;

/** @param {{ title: string, method?: string, target: string, body?: unknown, question?: string, look?: string, applies?: boolean, onDone: () => void }} props
 *   `question` is an optional confirmation prompt. Show opposites such as "Pause" and "Resume" side by side, and set `applies` on each. */
export function Act({ title, method = "POST", target, body, question = "", look = "", applies = true, onDone }) {
  const [isAsked, ask] = useState(false);
  const { isBusy, error, attempt } = useAttempt(title);
  const act = () => send(method, target, body).then(() => onDone());
  return html`${applies
    ? html`<button type="button" class=${look} aria-disabled=${isBusy} onClick=${() => (question ? ask(true) : attempt(act))}>${title}</button>`
    : html`<${Unavailable} title=${title} look=${look} />`}
    ${error && html`<${Trouble} error=${error} />`}
    ${isAsked && html`<${FormDialog} title=${`${title}?`} button=${title} look="danger solid" onSubmit=${act} onClose=${() => ask(false)}><p>${question}</p><//>`}`;
}

/** @param {{ title: string, button: string, look?: string, cancel?: string, isReady?: boolean, onSubmit: () => unknown, onClose: () => void,
 *   children: import("./basics.js").Children }} props  The dialog stays open if `onSubmit` throws or returns `KEEP_OPEN`.
 *   `look` is the class of the submit button, which is disabled unless `isReady`. `cancel` labels the other button. */
export function FormDialog({ title, button, look = "main", cancel = "Cancel", isReady = true, onSubmit, onClose, children }) {
  const { isBusy, error, attempt } = useAttempt(title);

  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    event.stopPropagation();
    if (isReady) attempt(onSubmit, (result) => result === KEEP_OPEN || onClose());
  }

  return html`<${Dialog} title=${title} onClose=${onClose}>
    <form onSubmit=${submit}>
      ${children}
      ${error && html`<${Trouble} error=${error} />`}
      <div class="dialog-buttons">
        <button type="button" onClick=${onClose}>${isBusy ? "Close" : cancel}</button>
        <button type="submit" class=${look} disabled=${!isReady} aria-disabled=${isBusy}>${button}</button>
      </div>
    </form>
  <//>`;
}

/**
 * A labelled input. It is a textarea if `rows` is set, and a select if `options` is set.
 * @param {{ title: string, value: string, set: (value: string) => void, rows?: number, options?: string[], [name: string]: any }} props
 */
export function Field({ title, value, set, rows, options, ...attributes }) {
  const onInput = (/** @type {any} */ event) => set(event.target.value);
  if (options) return html`<label class="field">${title}<select value=${value} onChange=${onInput} ...${attributes}>${options.map((each) => html`<option value=${each}>${each}</option>`)}</select></label>`;
  return html`<label class="field">${title}${rows
    ? html`<textarea rows=${rows} spellcheck=${false} value=${value} onInput=${onInput} ...${attributes}></textarea>`
    : html`<input type="text" autocomplete="off" spellcheck=${false} value=${value} onInput=${onInput} ...${attributes} />`}</label>`;
}

/** Splits a list that is separated by spaces or commas. @param {string} text @returns {string[]} */
export const words = (text) => text.split(/[\s,]+/).filter(Boolean);
