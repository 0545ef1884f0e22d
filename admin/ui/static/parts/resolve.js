// The dialog for manually answering an awakeable, a signal or a workflow promise.

import { useState } from "../vendor/libraries.js";
import { parseTree } from "../lib/json-text.js";
import { freshKey } from "../lib/schemas.js";
import { ApiError, path, request } from "./api.js";
import { Field, FormDialog } from "./forms.js";
import { html } from "./html.js";
import { may } from "./session.js";

/** Returns an awakeable's admin API path. @param {string} invocation @param {string} id */
export const awakeable = (invocation, id) => path`perdure/invocations/${invocation}/awakeables/${id}`;

/** Returns a signal's admin API path. @param {string} invocation @param {string} name */
export const namedSignal = (invocation, name) => path`perdure/signals/${invocation}/${name}`;

/**
 * Returns a promise's admin API path, including its scope but not the verb.
 * @param {string} service @param {string} key @param {string} name @param {string} [scope]
 */
export const promise = (service, key, name, scope) => path`perdure/promises/${service}/${key}/${name}` + (scope ? path`?scope=${scope}` : "");

/** @typedef {{ target: string, what: string }} Question  `target` is the admin API path. */

/**
 * Returns a function that renders a question's button, and the dialog. The dialog outlives the
 * button, so the typed value isn't lost if someone else answers first.
 * @param {() => void} onDone @returns {[(question: Question) => unknown, unknown]}
 */
export function useResolve(onDone) {
  const [asked, ask] = useState(/** @type {Question | null} */ (null));
  return [
    (question) => may("invocations") && html`<button type="button" class="in-row" onClick=${() => ask(question)}>Complete manually</button>`,
    asked && html`<${Answer} ...${asked} onDone=${onDone} onClose=${() => ask(null)} />`,
  ];
}

/** @param {Question & { onDone: () => void, onClose: () => void }} props */
function Answer({ target, what, onDone, onClose }) {
  const [text, setText] = useState("");
  const [isRejected, setRejected] = useState(false);
  // Signals queue up, so repeating the same answer after a lost response mustn't send a second one.
  const [keys] = useState(/** @type {Record<string, string>} */ ({}));

  async function complete() {
    const [verb, type] = isRejected ? ["reject", "text/plain"] : ["resolve", "application/json"];
    const headers = { "content-type": type, "idempotency-key": (keys[verb + text] ??= freshKey()) };
    const response = await request("POST", target.replace(/(?=\?|$)/, `/${verb}`), { headers, body: text });
    if (!response.ok) throw new ApiError(response.status, (await response.json().catch(() => ({}))).message ?? `status ${response.status}`, "");
    onDone();
  }

  return html`<${FormDialog} title=${`Complete ${what}`} button=${isRejected ? "Reject" : "Resolve"} look=${isRejected ? "danger solid" : "main"} onSubmit=${complete} onClose=${onClose}>
    <${Field} title=${isRejected ? "Error message" : "Value"} rows=${5} required autofocus placeholder=${isRejected ? "" : 'JSON, such as true, "text" or null'} value=${text} set=${setText} />
    ${!isRejected && text && parseTree(text) === null && html`<p class="muted">This isn't valid JSON, which most SDKs expect. Strings must be quoted.</p>`}
    ${!isRejected && !target.startsWith("perdure/promises/") && html`<p class="muted">Only the handler knows which type it expects, and you can't take an answer back.</p>`}
    <p><label class="check"><input type="checkbox" checked=${isRejected} onChange=${() => setRejected(!isRejected)} />Answer with an error</label></p>
  <//>`;
}
