// The bulk action dialog. It previews the affected invocations, and then starts a job that other
// users can also monitor and stop.

import { useEffect, useState } from "../vendor/libraries.js";
import { JOB_ACTIONS } from "../lib/actions.js";
import { counted, grouped } from "../lib/sizes.js";
import { send } from "./api.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";
import { address, go } from "./place.js";

const TYPED_FROM = 100;
const FORECASTS = { skips: "will be skipped", failures: "will be rejected", warnings: "with a warning" };
const VERBS = ["resume", "pause", "start", "retry", "restart-as-new", "cancel", "kill", "purge"];

/** @param {{ filter?: Record<string, string>, ids?: string[], verb?: string, include?: string[], onClose: () => void }} props
 *   Pass either `filter`, with the admin API's list parameters, or `ids`. */
export function Bulk({ filter = {}, ids = [], verb: first = /failed|cancelled|unresolved/.test(filter.result ?? "") ? "retry" : "resume", include = [], onClose }) {
  const [verb, setVerb] = useState(first);
  const [known, setPreview] = useState({ verb, preview: /** @type {any} */ (null) });
  const preview = known.verb === verb ? known.preview : null;
  const [typed, setTyped] = useState("");
  const [error, setError] = useState("");
  const [isBusy, setBusy] = useState(false);
  const [isLatest, setLatest] = useState(false);
  const version = verb === "resume" && isLatest ? { deployment: "latest" } : {};
  const wanted = { verb, ...(ids.length ? { ids } : { filter }), ...version, ...(verb === "retry" ? { include } : {}) };

  useEffect(() => {
    const abort = new AbortController();
    setError("");
    send("POST", "perdure/jobs", { ...wanted, dry_run: true }, abort.signal).then((preview) => setPreview({ verb, preview }), (problem) => {
      if (!abort.signal.aborted) setError(problem.message);
    });
    return () => abort.abort();
  }, [verb]);

  /** @param {Event} event */
  async function submit(event) {
    event.preventDefault();
    setBusy(true);
    try {
      const job = await send("POST", "perdure/jobs", wanted);
      onClose();
      go(address(["jobs", job.id]));
    } catch (problem) {
      setError(/** @type {Error} */ (problem).message);
      setBusy(false);
    }
  }

  const { title, question } = JOB_ACTIONS[verb];
  const isDanger = verb === "kill" || verb === "purge";
  // Counting may have timed out before it found the first match.
  const mayMatch = preview?.count > 0 || preview?.has_more;
  const isTyped = mayMatch && (isDanger || preview.count > TYPED_FROM || preview.has_more);
  const number = String(preview?.count);
  return html`<${Dialog} title="Bulk action" onClose=${onClose}>
    <form onSubmit=${submit}>
      <label class="field">Action
        <select value=${verb} onChange=${(/** @type {any} */ event) => setVerb(event.target.value)}>
          ${VERBS.map((each) => html`<option value=${each}>${JOB_ACTIONS[each].title}</option>`)}
        </select>
      </label>
      ${question && html`<p class="muted">${question}</p>`}
      ${verb === "resume" && html`<label class="check"><input type="checkbox" checked=${isLatest} onChange=${(/** @type {any} */ event) => setLatest(event.target.checked)} />Use the latest version of the service</label>`}
      ${!preview && !error && html`<p class="loading" role="status">Counting …</p>`}
      ${preview && html`<div class="preview">
        <p><strong>${counted(preview.count, "invocation")}${preview.has_more ? " or more" : ""}</strong></p>
        <ul class="plain">${preview.services.map((/** @type {any} */ each) => html`<li class="muted">${each.service} <span class="number">${grouped(each.count)}</span></li>`)}</ul>
        ${(ids.length || !preview.retry) && preview.skips?.map((/** @type {any} */ each) => html`<p class="muted">${grouped(each.count)} will be skipped: ${each.reason}.</p>`)}
        ${preview.retry && html`<ul class="plain" aria-label="Forecast">
          <li>${grouped(preview.retry.done)}${preview.retry.has_more ? " or more" : ""} will be retried.</li>
          ${Object.entries(FORECASTS).map(([name, words]) => preview.retry[name].map((/** @type {any} */ each) => html`<li class="muted">${grouped(each.count)} ${words}: ${each.reason}</li>`))}
        </ul>`}
      </div>`}
      ${isTyped && html`<label class="field">Type ${number} to confirm
        <input type="text" inputmode="numeric" autocomplete="off" value=${typed} onInput=${(/** @type {any} */ event) => setTyped(event.target.value.replaceAll(",", "").trim())} />
      </label>`}
      ${error && html`<p class="message bad" role="alert">${error}</p>`}
      <div class="dialog-buttons">
        <button type="button" onClick=${onClose}>Back</button>
        <button type="submit" class=${isDanger ? "danger solid" : "main"} disabled=${isBusy || !mayMatch || (isTyped && typed !== number)}>
          ${title}${preview?.count ? ` ${grouped(preview.count)}${preview.has_more ? "+" : ""}` : ""}
        </button>
      </div>
    </form>
  <//>`;
}
