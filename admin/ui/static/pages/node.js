// The node page: its health, its partitions, and anything that blocks its removal.

import { concerning, drainQuestion, roleOf, verdict } from "../lib/cluster.js";
import { capital } from "../lib/sentences.js";
import { counted, grouped } from "../lib/sizes.js";
import { duration } from "../lib/times.js";
import { path, useData } from "../parts/api.js";
import { Empty, Heading, Missing, Problems } from "../parts/basics.js";
import { Act } from "../parts/forms.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";
import { may } from "../parts/session.js";

/** Describes the node's log records in each storage state. */
const STORAGE = new Map([
  ["provisioning", "not stored yet"], ["read_write", "stored"], ["read_only", "read-only"], ["data_loss", "lost"], ["disabled", "not stored"],
]);

/** @param {{ parts: string[] }} props */
export default function Node({ parts }) {
  const name = parts[2];
  const data = useData(path`perdure/nodes/${name}`, { every: 3000, topics: "cluster" });
  const status = useData("perdure/cluster", { every: 3000, topics: "cluster" });
  const version = useData("version", { every: 0 }).value;
  const [node, cluster] = [data.value, status.value];
  if (!node || !cluster) return html`<${Heading} title=${name}>${name}<//><${Missing} data=${node ? status : data} what="the node" />`;
  const held = cluster.partitions.flatMap((/** @type {any} */ part) => {
    const replica = part.replicas.find((/** @type {any} */ each) => each.node === name);
    return part.leader === name || replica ? [{ ...part, replica, role: replica ? roleOf(part, replica).text : "leads" }] : [];
  });
  const problems = concerning(cluster.problems, name);
  const isDrained = node.worker !== "active";
  const shouldStart = node.state === "dead" && !isDrained && node.storage !== "data_loss";
  /** @type {[string, any][]} */
  const facts = [
    ["Zone", node.zone],
    ["Host", node.host],
    ["Version", node.software ?? version?.server_version],
    ["Log records", cluster.is_single_node ? "only on this node" : STORAGE.get(node.storage)],
    ["Metadata", node.metadata === "voter" && "voter"],
    ["Event loop lag", duration(node.loop_lag_ms)],
    ["Clock", node.clock_error_ms !== undefined && (node.clock_error_ms ? `${duration(Math.abs(node.clock_error_ms))} ${node.clock_error_ms > 0 ? "ahead" : "behind"}` : "in sync")],
    ["Starts", grouped(node.generation)],
    ...Object.entries(node.addresses).map(([kind, at]) => /** @type {[string, any]} */ ([`Address: ${kind === "fabric" ? "cluster" : kind}`, html`<code>${at}</code>`])),
  ];
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="cluster">Cluster</a>${node.is_controller && !cluster.is_single_node && html`<span class="tag">controller</span>`}</p>
      <${Heading} title=${`${name} ${node.state}`}>${name} ${verdict(node)}<//>
      ${shouldStart && html`<p><strong>Start ${name}, or repair its network.</strong> Drain it only if you plan to remove it from the cluster.</p>`}
      ${!cluster.is_single_node && may("cluster") && html`<div class="actions">
        <${Act} title="Drain" applies=${!isDrained} method="PATCH" target=${path`perdure/nodes/${name}/drain`} onDone=${data.reload}
          question=${drainQuestion(node)} />
        <${Act} title="Undrain" look="main" applies=${isDrained} method="PATCH" target=${path`perdure/nodes/${name}/undrain`} onDone=${data.reload} /></div>`}
    </header>
    <${Problems} of=${problems} />
    <div class="columns">
      <div class="column-main">
        <section aria-labelledby="held">
          <h2 id="held">Partitions</h2>
          ${held.length === 0 && html`<${Empty} title="This node has no partitions." />`}
          ${held.length > 0 && html`<table class="rows" data-rows aria-label="Partitions">
            <thead><tr><th>Partition</th><th>Role</th><th class="end">Lag</th></tr></thead>
            <tbody>${held.map((/** @type {any} */ part) => html`<tr key=${part.partition}>
              <td><a class="row-link" href=${address(["cluster", "partitions", part.partition])}>${part.partition}</a></td>
              <td class=${part.role === "leads" ? "" : "muted"}>${part.role}${part.role === "follows" && part.leader && ` ${part.leader}`}${part.pinned === name && html` <span class="tag">preferred</span>`}</td>
              <td class="end number muted">${part.replica?.lag_records ? counted(part.replica.lag_records, "record") : "–"}</td>
            </tr>`)}</tbody>
          </table>`}
        </section>
        ${isDrained && html`<section aria-labelledby="removal">
          <h2 id="removal">Removal</h2>
          ${node.held_by.length > 0
            ? html`<p>This node can't be removed yet:</p><ul class="plain muted">${node.held_by.map((/** @type {string} */ reason) => html`<li>${capital(reason)}</li>`)}</ul>`
            : html`<p>This node is no longer needed. Stop it, then remove it permanently with <code>perdure nodes remove ${name}</code>.</p>`}
        </section>`}
      </div>
      <aside class="facts" aria-label="Details"><dl>${facts.filter(([, value]) => value).map(([title, value]) => html`<div><dt>${title}</dt><dd>${value}</dd></div>`)}</dl></aside>
    </div>
  `;
}
