// The list of connected workers, with their location, load and responsiveness.

import { useData } from "../parts/api.js";
import { Ago, Empty, Heading, Missing } from "../parts/basics.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";

export default function Workers() {
  const data = useData("perdure/workers", { every: 5_000 });
  if (!data.value) return html`<${Heading} title="Workers">Workers<//><${Missing} data=${data} what="workers" />`;
  const { workers } = data.value;
  return html`
    <header class="page-head"><${Heading} title="Workers">Workers <span class="count">${workers.length}</span><//></header>
    ${workers.length === 0
      ? html`<${Empty} of="workers" title="No workers connected.">Start one with <code>perdure run shop.py --connect URL</code>. Services that are registered by URL are listed under <a href=${address(["deployments"])}>Deployments</a>.<//>`
      : html`<table class="rows" aria-label="Workers">
        <thead><tr><th>Worker</th><th class="wide">Program</th><th>Status</th><th>Slots in use</th><th class="wide">Oldest step</th></tr></thead>
        <tbody>${workers.map((/** @type {any} */ each) => html`<${Row} key=${each.id} of=${each} />`)}</tbody>
      </table>`}
  `;
}

/** @param {{ of: any }} props */
function Row({ of }) {
  const step = of.oldest_step;
  return html`<tr>
    <td class="message-cell">${of.host}<p class="muted">${of.zone && `zone ${of.zone}, `}pid ${of.pid}, connected <${Ago} at=${of.connected_at} /></p></td>
    <td class="wide"><a href=${address(["deployments", of.deployment])}>${of.is_in_server ? "in the server process" : of.program}</a> <span class="muted">${of.version}</span></td>
    <td>${!of.is_responsive ? html`<span class="bad">unresponsive</span>` : of.is_draining ? "draining" : "active"}
      ${of.last_ping_at && html`<p class="muted">last ping <${Ago} at=${of.last_ping_at} /></p>`}</td>
    <td>${of.running_steps ?? "unknown"}${of.concurrency && ` of ${of.concurrency}`}
      ${of.services?.map((/** @type {any} */ each) => html`<p class="muted" key=${each.name}>${each.name}: ${each.running_steps} of ${each.concurrency}</p>`)}</td>
    <td class="wide">${step && html`<a href=${address(["invocations", step.invocation])}>${step.name}</a> <span class="muted">started <${Ago} at=${step.since} /></span>`}</td>
  </tr>`;
}
