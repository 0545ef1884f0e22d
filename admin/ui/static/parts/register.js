// The dialog for registering a deployment, which previews the changes with a dry run first.

import { useState } from "../vendor/libraries.js";
import { get, lookUp, send } from "./api.js";
import { Field, FormDialog, KEEP_OPEN } from "./forms.js";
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
  const [previewed, setPreviewed] = useState(/** @type {{ uri: string, changes: Change[] } | null} */ (null));
  const trial = previewed?.uri === uri ? previewed.changes : null;

  async function submit() {
    if (trial) return send("POST", "deployments", { uri }).then(onDone);
    const found = await lookUp("deployments", { uri, dry_run: true });
    setPreviewed({ uri, changes: changes((await get("services")).services, found.services) });
    return KEEP_OPEN;
  }

  return html`<${FormDialog} title="Register a deployment" button=${trial ? "Register" : "Preview"} onSubmit=${submit} onClose=${onClose}>
    <${Field} title="Endpoint URL" value=${uri} set=${setUri} inputmode="url" required autofocus />
    ${trial && html`<ul class="plain">${trial.map(({ name, isNew, handlers, added, missing }) => html`<li>
      <strong>${name}</strong> <span class="muted">${isNew ? `new: ${handlers.join(", ")}` : added.length + missing.length ? "" : "same handlers"}</span>
      ${added.length > 0 && html` <span class="good">adds ${added.join(", ")}</span>`}
      ${missing.length > 0 && html` <span class="bad">removes ${missing.join(", ")}</span>`}
    </li>`)}</ul>`}
  <//>`;
}
