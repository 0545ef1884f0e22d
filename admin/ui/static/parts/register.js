// The dialog for registering a deployment, which previews the changes with a dry run first.

import { useState } from "../vendor/libraries.js";
import { get, send } from "./api.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";

/** @typedef {{ name: string, isNew: boolean, handlers: string[], added: string[], missing: string[] }} Change */

/**
 * Returns the handlers that a registration would add or remove, by service.
 * @param {any[]} before @param {any[]} after @returns {Change[]}
 */
function changes(before, after) {
  const names = (/** @type {any} */ service) => service.handlers.map((/** @type {any} */ each) => each.name);
  return after.map((service) => {
    const former = before.find(({ name }) => name === service.name);
    const [old, handlers] = [former ? names(former) : [], names(service)];
    return {
      ...{ name: service.name, isNew: !former, handlers },
      added: handlers.filter((/** @type {string} */ each) => former && !old.includes(each)),
      missing: old.filter((/** @type {string} */ each) => !handlers.includes(each)),
    };
  });
}

/** @param {{ onClose: () => void, onDone: () => void }} props */
export function Register({ onClose, onDone }) {
  const [uri, setUri] = useState("http://localhost:9080");
  const [trial, setTrial] = useState(/** @type {Change[] | null} */ (null));
  const [error, setError] = useState("");
  const [isBusy, setBusy] = useState(false);

  /** @param {Event} event */
  async function submit(event) {
    event.preventDefault();
    setBusy(true);
    setError("");
    try {
      const found = await send("POST", "deployments", { uri, dry_run: !trial });
      if (trial) {
        onDone();
        onClose();
        return;
      }
      setTrial(changes((await get("services")).services, found.services));
    } catch (problem) {
      setError(/** @type {Error} */ (problem).message);
    }
    setBusy(false);
  }

  return html`<${Dialog} title="Register a deployment" onClose=${onClose}>
    <form onSubmit=${submit}>
      <label class="field">Endpoint URL
        <input type="text" inputmode="url" required autofocus value=${uri} onInput=${(/** @type {any} */ event) => {
          setUri(event.target.value);
          setTrial(null);
        }} />
      </label>
      ${error && html`<p class="message bad" role="alert">${error}</p>`}
      ${trial && html`<ul class="plain">${trial.map(({ name, isNew, handlers, added, missing }) => html`<li>
        <strong>${name}</strong> <span class="muted">${isNew ? `new: ${handlers.join(", ")}` : added.length + missing.length ? "" : "same handlers"}</span>
        ${added.length > 0 && html` <span class="good">adds ${added.join(", ")}</span>`}
        ${missing.length > 0 && html` <span class="bad">removes ${missing.join(", ")}</span>`}
      </li>`)}</ul>`}
      <div class="dialog-buttons">
        <button type="button" onClick=${onClose}>Cancel</button>
        <button type="submit" class="main" disabled=${isBusy}>${trial ? "Register" : "Preview"}</button>
      </div>
    </form>
  <//>`;
}
