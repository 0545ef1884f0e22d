// The invocation page: its status and cause, wait chain, actions and steps.

import { useState } from "../vendor/libraries.js";
import { actionsFor, canInterrupt, withRecovery } from "../lib/actions.js";
import { visible } from "../lib/json-text.js";
import { hasFailed, statusOf } from "../lib/statuses.js";
import { capital, withoutIds } from "../lib/sentences.js";
import { duration } from "../lib/times.js";
import { Actions } from "../parts/actions.js";
import { path, useData } from "../parts/api.js";
import { CurrentFailure, FirstFailure } from "../parts/attempts.js";
import { Ago, At, Heading, Id, Missing, Problems, Status } from "../parts/basics.js";
import { Callers } from "../parts/callers.js";
import { Chain } from "../parts/chain.js";
import { Children } from "../parts/children.js";
import { html, lazy } from "../parts/html.js";
import { Labels } from "../parts/invocation-table.js";
import { address } from "../parts/place.js";
import { awakeable, namedSignal, promise, useResolve } from "../parts/resolve.js";
import { linksFor } from "../parts/session.js";
import { Headline } from "../parts/sentence.js";
import { NEWEST, runKey, Steps, useTimes } from "../parts/steps.js";
import { Spent } from "../parts/time-spent.js";

const Streams = lazy(() => import("../parts/stream.js"), "Streams");
const Export = lazy(() => import("../parts/export.js"), "Export");
const POLL_MS = 2000;
const LONG_JOURNAL_ENTRIES = 10_000; // as in core/limits.py

/** @param {{ parts: string[] }} props */
export default function Invocation({ parts }) {
  const id = parts[1];
  const topics = `invocation:${id}`;
  const data = useData(path`perdure/invocations/${id}` + `?last=${NEWEST}`, { every: POLL_MS, topics });
  const found = data.value;
  const isOver = found?.status === "completed";
  const why = useData(found && path`perdure/invocations/${id}/why`, { every: isOver ? 0 : POLL_MS, topics: isOver ? "" : topics, revision: found?.run_number });
  const times = useTimes(found);
  const isStuck = found?.status === "paused" || found?.status === "backing-off";
  const service = useData(isStuck && found.deployment ? path`services/${found.service}` : null, { every: 15_000 });
  const latest = service.value?.deployment_id;
  if (!found) return html`<${Heading} title="Invocation">Invocation<//><${Missing} data=${data} what="the invocation" />`;
  const reload = () => {
    data.reload();
    why.reload();
  };
  const isUnderway = canInterrupt(found.status);
  const allowed = [...(why.value?.actions ?? actionsFor(found.status)), ...(isUnderway ? ["interrupt"] : [])];
  const names = hasFailed(found) ? withRecovery(allowed) : allowed;
  const isOnFormer = isStuck && latest && latest !== found.deployment;
  // Buttons keep the places that they first get, so wait until all of them are known.
  const isKnown = [why, ...(isStuck && found.deployment ? [service] : [])].every((each) => each.value || each.error);
  return html`
    <header class="subject">
      <p class="subject-line"><${Status} of=${found} /><${Subject} of=${found} />${found.has_incomplete_saga && html`<span class="tag bad">saga incomplete</span>`}${found.moved && html`<span class="tag">moved to new code</span>`}${
        found.is_archived && html`<span class="tag">archived</span>`}</p>
      <${Heading} title=${`${found.target} ${statusOf(found)}`}><${Verdict} of=${found} why=${why.value} /><//>
      <${Actions} id=${id} names=${!isKnown ? [] : isOnFormer ? [names[0], "resume-latest", ...names.slice(1)] : names} onDone=${reload}
        failure=${isStuck && isKnown ? found.last_failure?.message : ""} />
    </header>
    <div class="invocation">
      <div class="cause">
        ${found.is_archived && html`<p class="muted">This invocation has expired for callers and handlers, and is archived until <${At} at=${found.archived_until} />. <a href=${`${address(["docs", "history"])}#what-callers-see`}>Learn more</a></p>`}
        <${Problems} of=${(found.saga_reports ?? []).map((/** @type {string} */ report) => ({ severity: "critical", what: "A saga is incomplete", advice: visible(report) }))} />
        <${Problems} of=${found.changed_arguments ? [{ severity: "warning", what: "Replayed with different arguments", advice: visible(found.changed_arguments.message) }] : []} />
        <${Awaited} why=${why.value} invocation=${found} onDone=${reload} />
        <${Chain} why=${why.value} id=${id} onDone=${reload} />
        <${CurrentFailure} invocation=${found} times=${times} />
        <${FirstFailure} invocation=${found} />
        <${Children} key=${runKey(found)} invocation=${found} isCut=${found.journal?.[0]?.index > 0} within="" />
        <${Streams} id=${id} isOver=${isOver} />
      </div>
      <${Steps} key=${runKey(found)} invocation=${found} times=${times} canRestart=${isUnderway || why.value?.actions.includes("purge-journal")} />
      <${Facts} of=${found} times=${times} />
    </div>
  `;
}

/**
 * The promises, signals and awakeables at the end of the wait chain, which often belong to a descendant.
 * @param {{ why: any, invocation: any, onDone: () => void }} props
 */
function Awaited({ why, invocation, onDone }) {
  const last = why?.chain[why.chain.length - 1];
  const awaited = (last?.reason?.waits_for ?? []).filter((/** @type {any} */ each) => ["awakeable", "promise", "signal"].includes(each.kind));
  const isOwn = last?.id === invocation.id;
  // A promise's address includes the scope of its workflow, which the chain omits.
  const other = useData(awaited.length > 0 && !isOwn ? path`perdure/invocations/${last.id}?last=1` : null, { every: 0 }).value;
  const owner = isOwn ? invocation : other;
  const [button, dialog] = useResolve(onDone);
  const targetOf = (/** @type {any} */ { kind, name, id }) =>
    kind === "promise" ? promise(owner.service, owner.key, name, owner.scope) : kind === "signal" ? namedSignal(owner.id, name) : awakeable(owner.id, id);
  return html`${awaited.length > 0 && owner && html`<ul class="awaited">${awaited.map((/** @type {any} */ { kind, name, id }) => html`<li key=${`${owner.id} ${kind} ${name ?? id}`}>
    <span>${id ? html`Awakeable <${Id} id=${id} />` : html`${kind === "promise" ? "Promise" : "Signal"} <code>${name}</code>`} of ${
      isOwn ? "this invocation" : html`<a href=${address(["invocations", owner.id])}>${owner.target}</a>, which this invocation is waiting for`}</span>
    ${button({ target: targetOf({ kind, name, id }), what: `${id ? "the awakeable" : `${kind} ${name}`} of ${owner.target}` })}
  </li>`)}</ul>`}${dialog}`;
}

/** Service, key and handler, each a link to its page. @param {{ of: any }} props */
function Subject({ of }) {
  return html`<span class="target">
    <a href=${address(["services", of.service])}>${of.service}</a><span class="slash">/</span>${
      of.key !== undefined && html`<a class="key" href=${address(["objects", of.service, of.key], { scope: of.scope })}>${of.key || "“”"}</a><span class="slash">/</span>`
    }<a href=${address(["services", of.service, of.handler])}>${of.handler}</a>
  </span>`;
}

/** The headline that explains an invocation's status. @param {{ of: any, why?: any }} props */
export function Verdict({ of, why }) {
  if (of.status === "completed") {
    const took = duration(Date.parse(of.completed_at) - Date.parse(of.continued_at ?? of.created_at));
    if (of.cancel_reason) return html`<${Headline} text=${capital(of.reason.sentence).replace(/;|$/, `, after ${took}$&`)} />`;
    const failure = of.result?.kind === "failure" ? `: ${of.result.message ?? ""}` : "";
    return html`<${Headline} text=${`${capital(statusOf(of))} after ${took}${failure}`} />`;
  }
  const names = Object.fromEntries((why?.chain ?? []).map((/** @type {any} */ link) => [link.id, link.target]));
  if (of.reason.code === "code_changed" && of.status === "backing-off" && of.last_failure?.message) {
    // The server's sentence flattens the message, which compares the two calls on separate lines.
    const message = of.last_failure.message.split("\n").map(visible).join("\n");
    return html`<span class="mismatch"><${Headline} text=${`The code is incompatible with the journal: ${message}`} names=${names} /></span>`;
  }
  const sentence = capital((why ?? of.reason).sentence);
  return html`<${Headline} text=${withoutIds(sentence)} names=${names} />`;
}

/** @param {{ id: string, machine?: string, pid?: number, is_responsive: boolean }} worker */
function workerName({ id, machine, pid, is_responsive }) {
  return `${machine ?? id}${pid ? ` (pid ${pid})` : ""}${is_responsive ? "" : ", not responding"}`;
}

/** @param {{ id: string }} props */
const Deployment = ({ id }) => html`<a href=${address(["deployments", id])}><code>${id.slice(0, 11)}…</code></a>`;

/** The invocation's latest move to another deployment. @param {{ of: any }} props */
function Move({ of }) {
  const cause = of.cause === "resume" ? "resumed by an operator" : "automatically";
  return html`<${Ago} at=${of.at} />, from <${Deployment} id=${of.from_deployment} /> <span class="muted">(${cause})</span>`;
}

/** @param {{ of: any, times: any }} props */
function Facts({ of, times }) {
  const [isSaved, save] = useState(false);
  const links = linksFor({
    ...{ invocation: of.id, service: of.service, handler: of.handler, key: of.key, deployment: of.deployment, trace: of.trace_id },
    ...{ from: String(Date.parse(of.created_at)), to: String(of.completed_at ? Date.parse(of.completed_at) : Date.now()) },
  });
  const step = of.running_step;
  const isAwaitingRetry = step?.retry_at && Date.parse(step.retry_at) > Date.now();
  /** @type {[string, any][]} */
  const facts = [
    ["ID", html`<${Id} id=${of.id} />`],
    ["Created", html`<${At} at=${of.created_at} /> <span class="muted">(<${Ago} at=${of.created_at} />)</span>`],
    ["Continued", of.continued_at && html`<${At} at=${of.continued_at} />`],
    ["Completed", of.completed_at && html`<${At} at=${of.completed_at} />`],
    ["Starts", of.scheduled_at && of.status === "scheduled" && html`<${At} at=${of.scheduled_at} />`],
    ["Deadline", of.deadline_at && html`<${At} at=${of.deadline_at} />`],
    ["Labels", of.labels && html`<${Labels} of=${of.labels} />`],
    ["Called by", html`<${Callers} of=${of} />`],
    ["Scope", of.scope && html`<a href="limits">${of.scope}${of.limit_key && `/${of.limit_key}`}</a>`],
    ["Long journal", of.status !== "completed" && of.journal_length >= LONG_JOURNAL_ENTRIES && `Every attempt replays ${of.journal_length.toLocaleString("en")} entries. Call continue_as_new() in the handler to start a new journal.`],
    ["Run", of.run_number],
    ["Rerun as", of.rerun_as && html`<a href=${address(["invocations", of.rerun_as])}><code>${of.rerun_as.slice(0, 12)}…</code></a>`],
    ["Replaced failure", of.replaced_failure && html`<a href=${address(["invocations", of.replaced_failure])}><code>${of.replaced_failure.slice(0, 12)}…</code></a>`],
    ["Handler attempts", !of.step_attempts && of.attempt_count],
    ["Failed attempts", of.step_attempts?.map((/** @type {any} */ each) => html`<div>${each.step}${each.command_index && ` (step ${each.command_index})`}: ${each.failed}</div>`)],
    ["Waiting to retry", isAwaitingRetry && html`<code>${step.name}</code> <span class="muted">(at <${At} at=${step.retry_at} />)</span>`],
    [step?.is_waiting_for_slot ? "Waiting for a slot" : "Running step", step && !isAwaitingRetry && html`<code>${step.name}</code> <span class="muted">(${step.is_waiting_for_slot ? "queued" : "started"} <${Ago} at=${step.started_at} />)</span>`],
    ["Sticky host", of.sticky_host],
    ["Worker", step?.worker && workerName(step.worker)],
    ["Progress", of.step_progress?.map((/** @type {any} */ each) => html`<div>${each.step}: <code>${each.value}</code></div>`)],
    ["Next attempt", of.next_retry_at && html`<${Ago} at=${of.next_retry_at} />`],
    ["Deployment", of.deployment && html`<${Deployment} id=${of.deployment} />`],
    ["Moved to new code", of.moved && html`<${Move} of=${of.moved} />`],
    ["Previous definition", of.previous_definition && html`<code>${of.previous_definition}</code>`],
    ["Idempotency key", of.idempotency_key && html`<code>${of.idempotency_key}</code>`],
    ["SDK", of.last_attempt_server],
    [of.is_archived ? "Expired for callers" : "Retained until", of.expires_at && html`<${At} at=${of.expires_at} />`],
    [of.is_archived ? "Archived until" : "Then archived until", of.archived_until && html`<${At} at=${of.archived_until} />`],
  ];
  return html`<aside class="facts" aria-label="Details">
    <dl>${facts.filter(([, value]) => value !== undefined && value !== false && value !== null && value !== "").map(
      ([name, value]) => html`<div><dt>${name}</dt><dd>${value}</dd></div>`,
    )}</dl>
    ${times && html`<${Spent} of=${times} />`}
    <p class="links"><a href=${address(["compare", of.id])}>Compare</a>
      <a href=${address(["services", of.service, of.handler], { from: of.id, key: of.key, scope: of.scope, "limit-key": of.limit_key })}>Edit and rerun</a><button type="button" class="link" onClick=${() => save(true)}>Export</button>
      <a href=${path`../perdure/invocations/${of.id}`} target="_blank">JSON</a></p>
    ${isSaved && html`<${Export} id=${of.id} onClose=${() => save(false)} />`}
    ${links.length > 0 && html`<p class="links">${links.map(({ name, url }) => html`<a href=${url} target="_blank" rel="noreferrer">${name}</a>`)}</p>`}
  </aside>`;
}
