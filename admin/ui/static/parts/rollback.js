// The rollback dialog, which returns all calls to the last good version.

import { useState } from "../vendor/libraries.js";
import { someOf } from "../lib/sizes.js";
import { send } from "./api.js";
import { Dialog } from "./dialog.js";
import { useAttempt } from "./forms.js";
import { html } from "./html.js";

/** Displays the commands in a message from the server as code. @param {string} text */
const withCode = (text) => text.split("`").map((part, index) => (index % 2 ? html`<code>${part}</code>` : part));

/** @param {{ of: any, onClose: () => void, onDone: () => void }} props  `of` is a rollout. */
export function Rollback({ of: { program, services, previous, previous_version }, onClose, onDone }) {
  const [cautions, setCautions] = useState(/** @type {string[] | null} */ (null));
  const { isBusy: isWaiting, error, attempt } = useAttempt("Roll back");
  const target = html`<strong>${program ? `version ${previous_version} of ${program}` : `deployment ${previous}`}</strong>`;
  const act = () => attempt(
    () => send("POST", "perdure/rollback", { version: previous }).finally(onDone),
    (/** @type {any} */ done) => (done.cautions.length > 0 ? setCautions(done.cautions) : onClose()),
  );
  if (cautions) {
    return html`<${Dialog} title="Rolled back" onClose=${onClose}>
      <p>Calls now go to ${target}.</p>
      ${cautions.map((caution) => html`<p class="message" role="alert">${withCode(caution)}</p>`)}
      <div class="dialog-buttons"><button type="button" class="main" onClick=${onClose}>Close</button></div>
    <//>`;
  }
  return html`<${Dialog} title="Roll back to the last good version?" onClose=${onClose}>
    ${program
      ? html`<p>New calls to ${someOf(services)} will go to ${target} again. Unfinished invocations will move too, if their journals fit its code.</p>`
      : html`<p>New calls to all services of ${target} will go there again. Invocations that started on the new deployment will stay on it.</p>`}
    ${isWaiting && html`<p class="muted" role="status">Waiting for the old version to serve…</p>`}
    ${error && html`<p class="message bad" role="alert">${withCode(error.message)}</p>`}
    <div class="dialog-buttons">
      <button type="button" onClick=${onClose}>${isWaiting ? "Close" : "Cancel"}</button>
      <button type="button" class="main" aria-disabled=${isWaiting} onClick=${act}>Roll back</button>
    </div>
  <//>`;
}
