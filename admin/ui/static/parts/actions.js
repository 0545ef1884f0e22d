// Action buttons for an invocation, with the outcome displayed next to them.

import { useRef, useState } from "../vendor/libraries.js";
import { ACTIONS, describeRepeats, isRisky, overrideFor } from "../lib/actions.js";
import { visible } from "../lib/json-text.js";
import { outcomeOf, RUNS, wentWrong } from "../lib/outcomes.js";
import { get, patch, path, useData } from "./api.js";
import { Field, FormDialog, Unavailable, useAttempt } from "./forms.js";
import { html, lazy } from "./html.js";
import { address } from "./place.js";
import { may, session } from "./session.js";

const Bulk = lazy(() => import("./bulk.js"), "Bulk");
const JOB_POLL_MS = 300;
const RUN_POLL_MS = 2000;
const NAMED_ENTRIES = 200;

/** @typedef {import("../lib/actions.js").Action} Action */
/** @typedef {{ text: string, tone: string, link?: string, code?: string, override?: Action | null, run?: { id: string, verb: string } }} Outcome
 *   `code` is an error code. `run` is the invocation that the action set running. */

/** @param {{ id: string, names: string[], onDone: () => void, isSmall?: boolean, from?: number, failure?: string }} props
 *   `names` lists the actions to offer. `from` is the journal index to rerun from. `failure` is the error that the invocation is stuck on. */
export function Actions({ id, names, onDone, isSmall = false, from, failure = "" }) {
  // A list can give its row to another invocation while the question is open.
  const [asked, ask] = useState(/** @type {{ id: string, action: Action } | null} */ (null));
  const [busy, setBusy] = useState("");
  const [outcome, setOutcome] = useState(/** @type {Outcome | null} */ (null));
  const { isBusy, attempt } = useAttempt(busy);
  // Each button keeps its place, so a click that was aimed at it can't hit its successor.
  const places = useRef(/** @type {Set<string>} */ (new Set())).current;

  /** Runs a change, and shows its error next to the buttons. @param {Action} action @param {() => Promise<unknown>} change */
  const run = (action, change) => attempt(async () => {
    setBusy(action.title);
    setOutcome(null);
    await change().catch((error) => {
      setOutcome(refusalOf(action, error));
      throw error;
    });
  });

  /** @param {string} target @param {Action} action */
  function act(target, action) {
    setOutcome(null);
    return perform(target, action, from).then(setOutcome).finally(onDone);
  }

  /** @param {Action} action */
  function choose(action) {
    if (action.verb === "restart-as-new") run(action, async () => ask({ id, action: await previewRerun(id, action, from) }));
    else if (!action.question) run(action, () => act(id, action));
    else if (!isBusy) ask({ id, action });
  }

  /** A refusal stays in the dialog, unless the page can offer to override it. @param {{ id: string, action: Action }} confirmed */
  const confirm = ({ id, action }) => act(id, action).catch((error) => {
    const refusal = refusalOf(action, error);
    if (!refusal.override) throw error;
    setOutcome(refusal);
  });

  if (!may("invocations")) return null;
  const offered = [...names.map((name) => ACTIONS[name]), overrideFor(ACTIONS.resume, failure), outcome?.override].flatMap((each) => each ?? []);
  for (const { title } of offered) places.add(title);
  return html`<div class=${isSmall ? "actions small" : "actions"}>
    ${[...places].map((title) => {
      const action = offered.find((each) => each.title === title);
      return action ? html`<button type="button" key=${title} class=${action.isMain ? "main" : action.isDanger ? "danger" : ""} aria-disabled=${isBusy}
        onClick=${() => choose(action)}>${title}</button>` : html`<${Unavailable} key=${title} title=${title} />`;
    })}
    <span role="status">${outcome && html`<${Result} of=${outcome} />`}</span>
    ${asked?.action === ACTIONS.continue && html`<${Bulk} ids=${[asked.id]} verb="continue" isSingle=${true} onClose=${() => ask(null)}
      onStart=${(/** @type {string} */ job) => run(ACTIONS.continue, () => follow(asked.id, job).then(setOutcome).finally(onDone))} />`}
    ${asked && asked.action !== ACTIONS.continue && html`<${Question} of=${asked.action} onSubmit=${() => confirm(asked)} onClose=${() => ask(null)} />`}
  </div>`;
}

/** @param {Action} action @param {number} [from] */
const queryOf = (action, from) => new URLSearchParams({ ...action.query, ...(from !== undefined && { from_entry: String(from) }) });

/** @param {Action} action @param {Error & { code?: string }} error @returns {Outcome} */
const refusalOf = (action, { message, code }) => ({ text: message, tone: "bad", code, override: overrideFor(action, message) });

/** @param {string} id @param {Action} action @param {string} runId @returns {Outcome} */
const successOf = (id, { verb, done }, runId) =>
  ({ text: done, tone: "good", link: runId === id ? undefined : address(["invocations", runId]), run: RUNS.includes(verb) ? { id: runId, verb } : undefined });

/**
 * Adds what a rerun would repeat and risk to its action, or throws the error with which it would be refused.
 * @param {string} id @param {Action} action @param {number} [from] @returns {Promise<Action>}
 */
async function previewRerun(id, action, from) {
  // The page may not have refreshed since the last rerun.
  const [invocation, { warnings }] = await Promise.all([
    get(path`perdure/invocations/${id}?from=${from ?? 0}&limit=${NAMED_ENTRIES}`),
    get(`${path`invocations/${id}/${action.verb}/preview`}?${queryOf(action, from)}`),
  ]);
  return { ...action, rerunAs: invocation.rerun_as, repeats: describeRepeats(invocation), warnings: warnings.map((/** @type {any} */ each) => each.reason) };
}

/** @param {string} id @param {Action} action @param {number} [from] @returns {Promise<Outcome>} */
async function perform(id, action, from) {
  const { value, isDone } = await patch(`${action.root ?? ""}${path`invocations/${id}/${action.verb}`}?${queryOf(action, from)}`);
  const outcome = successOf(id, action, value?.new_invocation_id ?? id);
  return isDone ? outcome : { ...outcome, text: `${action.title}: request accepted`, run: undefined };
}

/** Waits for the job that continues an invocation. @param {string} id @param {string} jobId @returns {Promise<Outcome>} */
async function follow(id, jobId) {
  for (;;) {
    const job = await get(path`perdure/jobs/${jobId}`).catch(() => null);
    if (job?.done) return successOf(id, ACTIONS.continue, job.done_ids?.[0] ?? id);
    if (job?.state !== "running") return { text: job ? "Not continued" : "The outcome is unknown", tone: "bad", link: address(["jobs", jobId]) };
    await new Promise((resolve) => setTimeout(resolve, JOB_POLL_MS));
  }
}

/** An action's outcome. If the action set an invocation running, this follows it until it completes. @param {{ of: Outcome }} props */
function Result({ of: { text, tone, link, code, run } }) {
  const [every, setEvery] = useState(RUN_POLL_MS);
  const found = useData(run ? path`perdure/invocations/${run.id}?last=1` : null, { every }).value;
  if (found?.status === "completed" && every) setEvery(0);
  const isBad = run && found && wentWrong(found);
  const href = link ?? (isBad && !location.pathname.endsWith(run.id) && address(["invocations", run.id]));
  const words = isBad ? `${text}, but ${outcomeOf(run.verb, found)}` : text;
  return html`<span class=${`outcome ${isBad ? "bad" : tone}`}>
    ${href ? html`<a href=${href}>${words}: open</a>` : words}
    ${code && html` <a href=${address(["docs", "errors", code])}>Learn more</a>`}
  </span>`;
}

/** @param {{ of: Action, onSubmit: () => Promise<unknown>, onClose: () => void }} props */
function Question({ of, onSubmit, onClose }) {
  const [typed, setTyped] = useState("");
  // If the cluster's label is red, the user must type it to confirm an irreversible action.
  const word = (of === ACTIONS.kill || of === ACTIONS.purge) && session.value?.colour === "red" ? session.value.label : "";
  return html`<${FormDialog} title=${of.heading ?? `${of.title} this invocation?`} button=${of.button} look=${isRisky(of) ? "danger solid" : "main"} cancel="Back"
    isReady=${!word || typed.trim() === word} onSubmit=${onSubmit} onClose=${onClose}>
    ${of.reason && html`<pre tabindex="0">${of.reason.split("\n").map(visible).join("\n")}</pre>`}
    ${of.rerunAs && html`<p class="message" role="alert">This invocation was already rerun as <a href=${address(["invocations", of.rerunAs])}>${of.rerunAs}</a>.</p>`}
    ${of.warnings?.map((reason) => html`<p class="message" role="alert">Warning: ${reason}</p>`)}
    ${of.repeats && html`<p><strong>${visible(of.repeats)}</strong></p>`}
    <p>${of.question}</p>
    ${word && html`<${Field} title=${`Type ${word} to confirm`} value=${typed} set=${setTyped} />`}
  <//>`;
}
