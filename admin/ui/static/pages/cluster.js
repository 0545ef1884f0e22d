// The cluster page: node health, partition leaders and snapshots.

import { useState } from "../vendor/libraries.js";
import { drainQuestion, headline, roleOf } from "../lib/cluster.js";
import { bytes, counted, grouped } from "../lib/sizes.js";
import { duration } from "../lib/times.js";
import { path, send, useData } from "../parts/api.js";
import { Ago, Heading, Missing, Problems } from "../parts/basics.js";
import { FormDialog } from "../parts/forms.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";
import { may } from "../parts/session.js";

const METADATA = "perdure/metadata";

/** @typedef {{ title: string, text: string, button: string, target: string }} Change  A change that requires confirmation. */

export default function Cluster() {
  const data = useData("perdure/cluster", { every: 3000, topics: "cluster" });
  const version = useData("version", { every: 0 });
  const [asked, ask] = useState(/** @type {Change | null} */ (null));
  const cluster = data.value && { ...data.value, nodes: data.value.nodes.toSorted((/** @type {any} */ one, /** @type {any} */ other) => one.name.localeCompare(other.name, undefined, { numeric: true })) };
  if (!cluster) return html`<${Heading} title="Cluster">Cluster<//><${Missing} data=${data} what="the cluster" />`;
  const isFine = cluster.problems.every((/** @type {any} */ each) => each.severity === "note");
  const size = cluster.is_single_node ? "Single node" : counted(cluster.nodes.length, "node");
  const canChange = !cluster.is_single_node && may("cluster");
  return html`
    <${Heading} title="Cluster">${isFine ? `${size}, all healthy` : headline(cluster.problems[0].what)}<//>
    <${Problems} of=${cluster.problems} onDone=${data.reload} />
    <section aria-labelledby="nodes">
      <h2 id="nodes">Nodes</h2>
      <table class="rows" data-rows aria-label="Nodes">
        <thead><tr><th>Node</th><th>State</th><th class="end">Leads</th><th class="end wide">Replicas</th><th class="end wide">Event loop lag</th><th class="wide">Version</th>
          ${canChange && html`<th class="end"><span class="hidden">Action</span></th>`}</tr></thead>
        <tbody>${cluster.nodes.map((/** @type {any} */ node) => html`<tr key=${node.id}>
          <td><a class="row-link" href=${address(["cluster", "nodes", node.name])}>${node.name}</a>${node.zone && html` <span class="muted">${node.zone}</span>`}${node.is_controller && !cluster.is_single_node && html` <span class="tag">controller</span>`}</td>
          <td><span class=${`tag ${node.state === "alive" ? "good" : "bad"}`}>${node.state}</span>${node.worker !== "active" && html` <span class="tag">${node.worker}</span>`}${node.is_disk_unfit && html` <span class="tag bad">disk</span>`}</td>
          <td class="end number">${grouped(node.leads)}</td><td class="end number wide">${grouped(node.holds)}</td>
          <td class="end number wide">${node.state === "dead" ? "–" : duration(node.loop_lag_ms)}</td><td class="wide muted">${node.software ?? version.value?.server_version}</td>
          ${canChange && html`<td class="end"><button type="button" class="in-row" onClick=${() => ask(drainOrNot(node))}>${node.worker === "active" ? "Drain" : "Undrain"}</button></td>`}
        </tr>`)}</tbody>
      </table>
    </section>
    ${!cluster.is_single_node && html`<${Partitions} cluster=${cluster} ask=${canChange ? ask : null} />`}
    ${!cluster.is_single_node && html`<${Metadata} />`}
    <${Snapshots} />
    ${asked && html`<${Confirm} of=${asked} onClose=${() => ask(null)} onDone=${data.reload} />`}
  `;
}

/** @param {any} node @returns {Change} */
function drainOrNot({ name, state, worker }) {
  return worker === "active"
    ? { title: `Drain ${name}?`, text: drainQuestion({ name, state }), button: "Drain", target: path`perdure/nodes/${name}/drain` }
    : { title: `Undrain ${name}?`, text: "The node will be assigned partitions again.", button: "Undrain", target: path`perdure/nodes/${name}/undrain` };
}

/** @param {{ of: Change, onClose: () => void, onDone: () => void }} props */
function Confirm({ of, onClose, onDone }) {
  return html`<${FormDialog} title=${of.title} button=${of.button} onSubmit=${() => send("PATCH", of.target).finally(onDone)} onClose=${onClose}><p>${of.text}</p><//>`;
}

/** @param {number} partition @param {string} name @returns {Change} */
const makeLeader = (partition, name) => ({
  title: `Make ${name} the leader of partition ${partition}?`,
  text: `${name} will be the preferred leader, and will lead whenever it can until you clear the preference. Calls to this partition will be delayed briefly.`,
  button: "Make leader",
  target: path`perdure/partitions/${partition}/pin?to=${name}`,
});

/** @param {number} partition @param {string} name @returns {Change} */
const clearPreference = (partition, name) => ({
  title: `Stop preferring ${name} as the leader of partition ${partition}?`,
  text: "Rebalancing may then move the leader to another node.",
  button: "Clear preferred leader",
  target: path`perdure/partitions/${partition}/unpin`,
});

/**
 * A node's role in a partition.
 * @param {{ part: any, node: any, ask: ((change: Change) => void) | null }} props
 */
function Cell({ part, node: { name, worker }, ask }) {
  const replica = part.replicas.find((/** @type {any} */ each) => each.node === name);
  const { text } = replica ? roleOf(part, replica) : { text: part.leader === name ? "leads" : "" };
  const isPreferred = part.pinned === name;
  const role = text === "follows" && replica.lag_records ? `${grouped(replica.lag_records)} behind` : text;
  /** @param {string} title @param {Change} change */
  const offer = (title, change) => (ask ? html`<button type="button" class="link" onClick=${() => ask(change)}>${title}</button>` : title);
  return html`<td class=${text === "leads" || text === "follows" ? text : "muted"}>
    ${text === "follows" && worker === "active" && !isPreferred ? offer(role, makeLeader(part.partition, name)) : role}${
    isPreferred && html` (${offer("preferred", clearPreference(part.partition, name))})`}</td>`;
}

/**
 * A matrix of partitions and nodes, showing leaders and followers.
 * @param {{ cluster: any, ask: ((change: Change) => void) | null }} props
 */
function Partitions({ cluster, ask }) {
  return html`<section aria-labelledby="partitions">
    <h2 id="partitions">Partitions</h2>
    ${ask && html`<p class="muted">Select a follower to make it the preferred leader.</p>`}
    <div class="scroll" tabindex="0" role="region" aria-label="Partitions by node"><table class="grid">
      <thead><tr><th>Partition</th>${cluster.nodes.map((/** @type {any} */ node) => html`<th>${node.name}</th>`)}<th class="end">Records</th></tr></thead>
      <tbody>${cluster.partitions.map((/** @type {any} */ part) => html`<tr key=${part.partition}>
        <th scope="row"><a href=${address(["cluster", "partitions", part.partition])}>${part.partition}</a></th>
        ${cluster.nodes.map((/** @type {any} */ node) => html`<${Cell} part=${part} node=${node} ask=${ask} />`)}
        <td class="end number">${part.broken_because ?? grouped(Math.max(part.committed_lsn ?? 0, ...part.replicas.map((/** @type {any} */ each) => each.applied_lsn)))}${part.is_frozen && html` <span class="tag">frozen</span>`}</td>
      </tr>`)}</tbody>
    </table></div>
  </section>`;
}

/** The metadata members and their status. */
function Metadata() {
  const found = useData(METADATA, { every: 15_000 }).value;
  if (!found) return null;
  const states = new Map([["leader", " (leader)"], ["unreachable", " (not responding)"]]);
  return html`<section aria-labelledby="metadata">
    <h2 id="metadata">Metadata</h2>
    <p>Stored on ${found.places.map((/** @type {any} */ each, /** @type {number} */ index) => html`${index > 0 && ", "}<span class=${each.state === "unreachable" ? "bad" : ""} title=${each.detail}>${each.place}${states.get(each.state)}</span>`)}.</p>
    ${found.failure && html`<p class="message bad" role="alert">${found.failure}</p>`}
  </section>`;
}

/** The snapshots that are available to restore. */
function Snapshots() {
  const data = useData("perdure/snapshots", { every: 15_000 });
  const [error, setError] = useState("");
  const found = data.value;
  if (!found) return null;
  async function take() {
    setError("");
    try {
      await send("POST", "perdure/snapshots");
    } catch (problem) {
      setError(/** @type {Error} */ (problem).message);
    }
    data.reload();
  }
  const latest = found.sets[0];
  const pinned = found.sets.filter((/** @type {any} */ each) => each.pin).length;
  const trouble = found.fault ?? found.last_failure;
  return html`<section aria-labelledby="snapshots">
    <header class="section-head"><h2 id="snapshots">Snapshots</h2><span class="space"></span>
      ${found.destination && may("cluster") && html`<button type="button" class="in-row" disabled=${found.is_taking} onClick=${take}>${found.is_taking ? "Taking snapshot …" : "Take snapshot"}</button>`}</header>
    ${!found.destination && html`<p class="muted">Snapshots are disabled. To enable backups, set <code>snapshots.destination</code> to a directory or a bucket.</p>`}
    ${found.destination && html`<p>${latest
      ? html`Latest snapshot: <${Ago} at=${latest.created_at} />, ${bytes(latest.size)}. ${counted(found.sets.length, "set")} can be restored from <code>${found.destination}</code>${pinned ? ` (${pinned} pinned)` : ""}.`
      : found.is_sound === null ? html`<code>${found.destination}</code> hasn't been read yet.`
      : html`No snapshots yet. They will be stored in <code>${found.destination}</code>.`}</p>`}
    ${found.backup_lag_ms !== undefined && html`<p>Continuous backup is ${found.backup_lag_ms ? `${duration(found.backup_lag_ms)} behind` : "up to date"}.</p>`}
    ${(error || trouble) && html`<p class="message bad" role="alert">${error || trouble}</p>`}
  </section>`;
}
