// The partition page: its leader, followers, log placement and replica consistency.

import { useState } from "../vendor/libraries.js";
import { roleOf } from "../lib/cluster.js";
import { counted, grouped } from "../lib/sizes.js";
import { path, useData } from "../parts/api.js";
import { Ago, Heading, Missing } from "../parts/basics.js";
import { Act } from "../parts/forms.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";
import { may } from "../parts/session.js";

const node = (/** @type {string} */ name) => html`<a href=${address(["cluster", "nodes", name])}>${name}</a>`;

/** @param {{ parts: string[] }} props */
export default function Partition({ parts }) {
  const number = parts[2];
  const data = useData(path`perdure/partitions/${number}`, { every: 3000, topics: "cluster" });
  const log = useData(path`perdure/logs/${number}`, { every: 10_000, topics: "cluster" });
  const found = data.value;
  const title = `Partition ${number}`;
  if (!found) return html`<${Heading} title=${title}>${title}<//><${Missing} data=${data} what="the partition" />`;
  const target = path`perdure/partitions/${number}`;
  const isCluster = found.replicas.length > 1 || found.nodeset.length > 1;
  const canChange = isCluster && may("cluster");
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="cluster">Cluster</a>${found.is_frozen && html`<span class="tag">frozen</span>`}</p>
      <${Heading} title=${title}>${title} ${found.leader ? html`is led by ${node(found.leader)}` : "has no leader"}<//>
      ${found.waits_because && html`<p class="lead">${found.waits_because}${found.waits_for?.length > 0 && ` Waiting for ${found.waits_for.join(", ")}.`}</p>`}
      ${found.broken_because && html`<p class="message bad" role="alert">${found.broken_because}</p>`}
      ${canChange && html`<div class="actions">
        <${Act} title="Freeze" applies=${!found.is_frozen} method="PATCH" target=${`${target}/freeze`} onDone=${data.reload} />
        <${Act} title="Unfreeze" applies=${Boolean(found.is_frozen)} method="PATCH" target=${`${target}/unfreeze`} onDone=${data.reload} />
        ${found.pinned && html`<${Act} title="Clear preferred leader" method="PATCH" target=${`${target}/unpin`} onDone=${data.reload} />`}
        <span class="muted">${found.pinned ? `${found.pinned} leads this partition whenever it can.` : found.is_frozen ? "Rebalancing won't move this partition's leader." : "Freeze a partition to exclude it from leader rebalancing."}</span></div>`}
    </header>
    <section aria-labelledby="replicas">
      <h2 id="replicas">Replicas</h2>
      <table class="rows stacked" data-rows aria-label="Replicas">
        <thead><tr><th>Node</th><th>Role</th><th class="end wide">Applied up to</th><th class="end">Lag</th>${canChange && html`<th class="end"><span class="hidden">Action</span></th>`}</tr></thead>
        <tbody>${found.replicas.map((/** @type {any} */ each) => html`<tr key=${each.node}>
          <td>${node(each.node)}${found.pinned === each.node && html` <span class="tag">preferred</span>`}</td>
          <td class="muted">${roleOf(found, each).text}</td>
          <td class="end number wide muted">${grouped(each.applied_lsn)}</td>
          <td class="end number">${each.lag_records ? counted(each.lag_records, "record") : html`<span class="muted">–</span>`}</td>
          ${canChange && html`<td class="end"><span class="inline">
            ${each.node !== found.pinned && roleOf(found, each).canLead && html`<${Act} title=${each.node === found.leader ? "Set as preferred" : "Make leader"} look="in-row"
              method="PATCH" target=${`${target}/pin?to=${encodeURIComponent(each.node)}`} onDone=${data.reload} />`}
          </span></td>`}
        </tr>`)}</tbody>
      </table>
    </section>
    ${log.value && html`<${Log} of=${log.value} canCompare=${canChange} />`}
  `;
}

/** @param {{ of: any, canCompare: boolean }} props */
function Log({ of, canCompare }) {
  return html`<section aria-labelledby="log">
    <header class="section-head"><h2 id="log">Log</h2><span class="muted">records ${grouped(of.begins_at)} to ${of.ends_at === null ? "?" : grouped(of.ends_at)}</span></header>
    ${of.is_under_replicated && html`<p class="message">Some records are under-replicated.</p>`}
    <table class="rows" aria-label="Log segments">
      <thead><tr><th>From record</th><th>Stored on</th><th class="wide">Written by</th><th class="end">State</th></tr></thead>
      <tbody>${of.chain.toReversed().map((/** @type {any} */ each) => html`<tr key=${each.segment}>
        <td class="number">${grouped(each.base_lsn)}</td>
        <td>${each.nodeset.join(", ")}</td>
        <td class="wide muted">${each.writer}</td>
        <td class="end muted">${each.is_open ? "open" : "closed"}</td>
      </tr>`)}</tbody>
    </table>
    ${of.unsafe_closes.map((/** @type {any} */ each) => html`<p class="muted">Closed without a quorum <${Ago} at=${each.at} />, by ${each.by}: records after ${grouped(each.tail_lsn)} may be lost.</p>`)}
    ${canCompare && html`<${Comparison} partition=${of.partition} />`}
  </section>`;
}

/**
 * Verifies that all replicas of the log and tables are identical.
 * @param {{ partition: number }} props
 */
function Comparison({ partition }) {
  const target = path`perdure/logs/${partition}/verify`;
  const [isAsked, ask] = useState(false);
  const data = useData(isAsked ? target : null, { every: 2000 });
  const found = data.value;
  const isRunning = found?.is_under_way;
  const caveat = found && verificationCaveat(found);
  const count = (/** @type {string} */ name) => found.segments.flatMap((/** @type {any} */ each) => each[name])
    .reduce((/** @type {number} */ sum, /** @type {any} */ range) => sum + range.upper_lsn - range.lower_lsn, 0);
  return html`<div class="actions">
    <${Act} title=${isRunning ? "Verifying …" : "Verify replicas"} target=${target} onDone=${() => (isAsked ? data.reload() : ask(true))} />
    ${found?.progress && html`<span class="muted">${describeProgress(found.progress)}</span>`}
    ${found && !isRunning && html`<span class=${(found.is_sound || found.is_passing) && !caveat ? "muted" : "bad"} role="status">${found.failure ??
      (found.segments.every((/** @type {any} */ each) => each.is_sound) ? caveat ?? "All replicas match" : `${counted(count("diverging"), "record")} differ, ${grouped(count("missing"))} are missing, ${grouped(count("under_replicated"))} are under-replicated`)},
      <${Ago} at=${found.ended_at} />.</span>`}
  </div>`;
}

/** @param {{ stage: string, percent: number }} progress Of a running verification. */
function describeProgress({ stage, percent }) {
  if (stage === "waiting") return "Waiting for another verification to finish";
  return `Comparing the ${stage === "log" ? "log" : "tables"}${stage === "recheck" ? " again" : ""}: ${percent}%`;
}

/**
 * Returns why matching log records don't show that all replicas are intact, or null if they do.
 * @param {any} found A finished verification.
 */
function verificationCaveat({ tables, tables_failure: failure, not_compared: skipped }) {
  const damaged = [...new Set([...tables?.wrong ?? [], ...tables?.replaced ?? []])];
  if (damaged.length) return `The tables on ${damaged.join(", ")} were damaged or wrong`;
  if (skipped?.length) return `The replicas on ${skipped.join(", ")} were not compared`;
  return failure ? `The tables were not compared: ${failure}` : null;
}
