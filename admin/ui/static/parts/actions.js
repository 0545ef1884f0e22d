// Action buttons for an invocation, with the outcome displayed next to them.

import { useRef, useState } from "../vendor/libraries.js";
import { ACTIONS, overrideFor } from "../lib/actions.js";
import { visible } from "../lib/json-text.js";
import { get, patch, path } from "./api.js";
import { Dialog } from "./dialog.js";
import { html, lazy } from "./html.js";
import { address } from "./place.js";
import { may, session } from "./session.js";

const Bulk = lazy(() => import("./bulk.js"), "Bulk");
const JOB_POLL_MS = 300;

/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {{ text: string, tone: string, link?: string, code?: string, override?: Action | null }} Outcome  `code` is an error code. */

/** @param {{ id: string, names: string[], onDone: () => void, isSmall?: boolean, from?: number, failure?: string }} props
 *   `names` lists the actions to offer. `from` is the journal index to rerun from. `failure` is the error that the invocation is stuck on. */
export function Actions({ id, names, onDone, isSmall = false, from, failure = "" }) {
  const [asked, ask] = useState(/** @type {Action | null} */ (null));
  const [busy, setBusy] = useState(/** @type {string | null} */ (null));
  const [typed, setTyped] = useState("");
  const [outcome, setOutcome] = useState(/** @type {Outcome | null} */ (null));
  // Disabling the button instead would take away the focus that the dialog restores.
  const isChecking = useRef(false);

  /** Performs an action, or opens its confirmation dialog. @param {Action} action */
  async function choose(action) {
    if (action.verb === "restart-as-new") {
      if (isChecking.current) return;
      isChecking.current = true;
      try {
        // The page may not have refreshed since the last rerun.
        const [{ rerun_as: rerunAs }, warnings] = await Promise.all([get(path`perdure/invocations/${id}?last=1`), previewRerun(action)]);
        const isDanger = action.isDanger || warnings.length > 0;
        if (rerunAs || warnings.length > 0) return ask({ question: "All steps run again.", button: action.title, ...action, rerunAs, warnings, isDanger });
      } catch (error) {
        return showError(action, error);
      } finally {
        isChecking.current = false;
      }
    }
    return action.question ? ask(action) : act(action);
  }

  /** @param {Action} action */
  const queryOf = (action) => new URLSearchParams({ ...action.query, ...(from !== undefined && { from_entry: String(from) }) });

  /** Returns a rerun's warnings, or throws the error with which it would be refused. @param {Action} action @returns {Promise<string[]>} */
  async function previewRerun(action) {
    const { warnings } = await get(`${path`invocations/${id}/${action.verb}/preview`}?${queryOf(action)}`);
    return warnings.map((/** @type {{ reason: string }} */ each) => each.reason);
  }

  /** @param {Action} action @param {unknown} error */
  function showError(action, error) {
    const { message, code } = /** @type {Error & { code?: string }} */ (error);
    setOutcome({ text: message, tone: "bad", code, override: overrideFor({ ...action, rerunAs: undefined, warnings: undefined }, message) });
  }

  /** @param {Action} action */
  async function act(action) {
    ask(null);
    setBusy(action.title);
    try {
      const { value, isDone } = await patch(`${action.root ?? ""}${path`invocations/${id}/${action.verb}`}?${queryOf(action)}`);
      const rerun = value?.new_invocation_id;
      const link = rerun && rerun !== id ? address(["invocations", rerun]) : undefined;
      setOutcome({ text: isDone ? action.done : `${action.title}: request accepted`, tone: "good", link });
    } catch (error) {
      showError(action, error);
    }
    setBusy(null);
    onDone();
  }

  /** Waits for the job that continues this invocation, and links to the new run or to the job's explanation. @param {string} jobId */
  async function follow(jobId) {
    setBusy(ACTIONS.continue.title);
    try {
      let job;
      while ((job = await get(path`perdure/jobs/${jobId}`)).state === "running") await new Promise((resolve) => setTimeout(resolve, JOB_POLL_MS));
      if (job.done) {
        const rerun = (await get(path`perdure/invocations/${id}?last=1`)).rerun_as;
        setOutcome({ text: ACTIONS.continue.done, tone: "good", link: rerun && rerun !== id ? address(["invocations", rerun]) : undefined });
      } else setOutcome({ text: "Not continued", tone: "bad", link: address(["jobs", jobId]) });
    } catch (error) {
      showError(ACTIONS.continue, error);
    }
    setBusy(null);
    onDone();
  }

  if (!may("invocations")) return null;
  const offered = [...names.map((name) => ACTIONS[name]), overrideFor(ACTIONS.resume, failure), outcome?.override].flatMap((each) => each ?? []);
  // If the cluster's label is red, the user must type it to confirm an irreversible action.
  const word = (asked === ACTIONS.kill || asked === ACTIONS.purge) && session.value?.colour === "red" ? session.value.label : "";
  return html`<div class=${isSmall ? "actions small" : "actions"}>
    ${offered.map((action) => {
      const { title, isMain, isDanger } = action;
      return html`<button type="button" key=${title} class=${isMain ? "main" : isDanger ? "danger" : ""} disabled=${busy !== null}
        onClick=${() => choose(action)}>${busy === title ? `${title} …` : title}</button>`;
    })}
    <span class=${`outcome ${outcome?.tone ?? ""}`} role="status">
      ${outcome && (outcome.link ? html`<a href=${outcome.link}>${outcome.text}: open</a>` : outcome.text)}
      ${outcome?.code && html` <a href=${address(["docs", "errors", outcome.code])}>Learn more</a>`}
    </span>
    ${asked === ACTIONS.continue && html`<${Bulk} ids=${[id]} verb="continue" isSingle=${true} onStart=${follow} onClose=${() => ask(null)} />`}
    ${asked && asked !== ACTIONS.continue && html`<${Dialog} title=${asked.heading ?? `${asked.title} this invocation?`} onClose=${() => ask(null)}>
      ${asked.reason && html`<pre tabindex="0">${asked.reason.split("\n").map(visible).join("\n")}</pre>`}
      ${asked.rerunAs && html`<p class="message" role="alert">This invocation was already rerun as <a href=${address(["invocations", asked.rerunAs])}>${asked.rerunAs}</a>.</p>`}
      ${asked.warnings?.map((reason) => html`<p class="message" role="alert">Warning: ${reason}</p>`)}
      <p>${asked.question}</p>
      ${word && html`<label class="field">Type ${word} to confirm<input type="text" autocomplete="off" value=${typed} onInput=${(/** @type {any} */ event) => setTyped(event.target.value.trim())} /></label>`}
      <div class="dialog-buttons">
        <button type="button" onClick=${() => ask(null)}>Back</button>
        <button type="button" class=${asked.isDanger ? "danger solid" : "main"} disabled=${word && typed !== word} onClick=${() => act(asked)}>${asked.button}</button>
      </div>
    <//>`}
  </div>`;
}
