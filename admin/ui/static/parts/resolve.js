// The dialog for manually resolving or rejecting an awakeable or a workflow promise.

import { useState } from "../vendor/libraries.js";
import { parseTree } from "../lib/json-text.js";
import { path, request } from "./api.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";
import { may } from "./session.js";

/** Returns an awakeable's admin API path. @param {string} id */
export const awakeable = (id) => path`perdure/call/restate/awakeables/${id}`;

/**
 * Returns a promise's admin API path, including its scope but not the verb.
 * @param {string} service @param {string} key @param {string} name @param {string} [scope]
 */
export const promise = (service, key, name, scope) => path`perdure/promises/${service}/${key}/${name}` + (scope ? path`?scope=${scope}` : "");

/** @param {{ target: string, what: string, onDone: () => void }} props  `target` is the admin API path. */
export function Resolve({ target, what, onDone }) {
  const [isOpen, open] = useState(false);
  const [text, setText] = useState("");
  const [error, setError] = useState("");

  /** @param {"resolve" | "reject"} verb */
  async function complete(verb) {
    const type = verb === "resolve" ? "application/json" : "text/plain";
    const response = await request("POST", target.replace(/(?=\?|$)/, `/${verb}`), { headers: { "content-type": type }, body: text });
    if (response.ok) {
      open(false);
      onDone();
    } else {
      setError((await response.json().catch(() => ({}))).message ?? `status ${response.status}`);
    }
  }

  if (!may("invocations")) return null;
  return html`<button type="button" class="in-row" onClick=${() => open(true)}>Complete manually</button>
    ${isOpen && html`<${Dialog} title=${`Complete ${what}`} onClose=${() => open(false)}>
      <form onSubmit=${(/** @type {Event} */ event) => {
        event.preventDefault();
        complete("resolve");
      }}>
        <label class="field">Value or rejection message<textarea rows="5" spellcheck=${false} value=${text}
          onInput=${(/** @type {any} */ event) => setText(event.target.value)}></textarea></label>
        ${text && parseTree(text) === null && html`<p class="muted">This isn't valid JSON, which most SDKs expect. Strings must be quoted.</p>`}
        ${error && html`<p class="message bad" role="alert">${error}</p>`}
        <div class="dialog-buttons">
          <button type="button" onClick=${() => open(false)}>Cancel</button>
          <button type="button" onClick=${() => complete("reject")}>Reject</button>
          <button type="submit" class="main">Resolve</button>
        </div>
      </form>
    <//>`}`;
}
