// Buttons and form dialogs that submit a change and display any error inline.

import { useState } from "../vendor/libraries.js";
import { send } from "./api.js";
import { Trouble } from "./basics.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";

/** @param {{ title: string, method?: string, target: string, body?: unknown, question?: string, look?: string, onDone: () => void }} props
 *   `question` is an optional confirmation prompt. */
export function Act({ title, method = "POST", target, body, question = "", look = "", onDone }) {
  const [isAsked, ask] = useState(false);
  const [isBusy, setBusy] = useState(false);
  const [error, setError] = useState(/** @type {Error | null} */ (null));

  async function act() {
    setBusy(true);
    setError(null);
    try {
      await send(method, target, body);
      ask(false);
      onDone();
    } catch (problem) {
      setError(/** @type {Error} */ (problem));
    }
    setBusy(false);
  }

  const refusal = error && html`<${Trouble} error=${error} />`;
  return html`<button type="button" class=${look} disabled=${isBusy} onClick=${() => (question ? ask(true) : act())}>${title}</button>
    ${!isAsked && refusal}
    ${isAsked && html`<${Dialog} title=${`${title}?`} onClose=${() => ask(false)}>
      <p>${question}</p>${refusal}
      <div class="dialog-buttons">
        <button type="button" onClick=${() => ask(false)}>Cancel</button>
        <button type="button" class="danger solid" disabled=${isBusy} onClick=${act}>${title}</button>
      </div>
    <//>`}`;
}

/** @param {{ title: string, button: string, onSubmit: () => Promise<unknown>, onClose: () => void, children: import("./basics.js").Children }} props */
export function FormDialog({ title, button, onSubmit, onClose, children }) {
  const [isBusy, setBusy] = useState(false);
  const [error, setError] = useState(/** @type {Error | null} */ (null));

  /** @param {Event} event */
  async function submit(event) {
    event.preventDefault();
    setBusy(true);
    setError(null);
    try {
      await onSubmit();
      onClose();
    } catch (problem) {
      setError(/** @type {Error} */ (problem));
      setBusy(false);
    }
  }

  return html`<${Dialog} title=${title} onClose=${onClose}>
    <form onSubmit=${submit}>
      ${children}
      ${error && html`<${Trouble} error=${error} />`}
      <div class="dialog-buttons"><button type="button" onClick=${onClose}>Cancel</button><button type="submit" class="main" disabled=${isBusy}>${button}</button></div>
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
