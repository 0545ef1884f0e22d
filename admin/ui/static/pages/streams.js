// The list of standalone streams and stream subscriptions.

import { useState } from "../vendor/libraries.js";
import { bytes, counted, grouped } from "../lib/sizes.js";
import { path, send, useData } from "../parts/api.js";
import { Ago, Empty, Heading, Missing, NotShown } from "../parts/basics.js";
import { Filter, filterText, NoMatch } from "../parts/filter.js";
import { Field, FormDialog, words } from "../parts/forms.js";
import { html } from "../parts/html.js";
import { Paged } from "../parts/paged.js";
import { address, go } from "../parts/place.js";
import { may } from "../parts/session.js";
import { SubscriptionStatus } from "../parts/subscription-status.js";

export default function Streams() {
  const prefix = encodeURIComponent(filterText());
  const ownTarget = `perdure/streams?limit=100&prefix=${prefix}`;
  const target = `perdure/stream-subscriptions?limit=100&prefix=${prefix}`;
  const streams = useData(ownTarget, { every: 10_000, keeps: true });
  const subscriptions = useData(target, { every: 5_000, keeps: true });
  const [isOpen, open] = useState(false);
  if (!streams.value || !subscriptions.value) return html`<${Heading} title="Streams">Streams<//><${Missing} data=${streams.value ? subscriptions : streams} what="streams" />`;
  const { missing } = subscriptions.value;
  return html`
    <${Heading} title="Streams">Streams<//>
    <${Filter} count=${Math.max(streams.value.streams.length, subscriptions.value.subscriptions.length)} what="Filter by prefix" />
    <section aria-labelledby="subscriptions">
      <header class="section-head"><h2 id="subscriptions">Subscriptions</h2><span class="space"></span>
        ${may("cluster") && html`<button type="button" onClick=${() => open(true)}>New subscription</button>`}</header>
      <${NotShown} of=${missing} what="subscriptions" />
      <${Paged} key=${target} first=${subscriptions.value} target=${target} rows="subscriptions" next="next_after" show=${Subscriptions} />
    </section>
    <section aria-labelledby="streams">
      <header class="section-head"><h2 id="streams">Standalone streams</h2></header>
      <${Paged} key=${ownTarget} first=${streams.value} target=${ownTarget} rows="streams" next="next" show=${Table} />
    </section>
    ${isOpen && html`<${SubscriptionForm} onClose=${() => open(false)} />`}
  `;
}

/** @param {{ rows: any[] }} props */
function Subscriptions({ rows }) {
  if (rows.length === 0 && filterText()) return html`<${NoMatch} />`;
  if (rows.length === 0) return html`<${Empty} title="No subscriptions yet."><p>A subscription calls a handler or another server when data is appended to a stream.</p><//>`;
  return html`<table class="rows" data-rows aria-label="Subscriptions">
    <thead><tr><th>Subscription</th><th class="wide">Target</th><th>Consumer</th><th class="end">Behind</th></tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${row.name}>
      <td class="message-cell"><a class="row-link" href=${address(["streams", "subscriptions", row.name])}>${row.name}</a><p class="muted">${row.pattern ?? counted(row.stream_count, "stream")}</p></td>
      <td class="wide muted message-cell">${row.url ?? row.wake_stream}</td>
      <td class="message-cell"><${SubscriptionStatus} of=${row.status} />${row.problem && html`<p class="muted">${row.problem}</p>`}</td>
      <td class="end number">${row.behind_count > 0 && html`${grouped(row.behind_count)}<p class="muted"><${Ago} at=${row.behind_since} /></p>`}</td>
    </tr>`)}</tbody>
  </table>`;
}

/** @param {{ rows: any[] }} props */
function Table({ rows }) {
  if (rows.length === 0 && filterText()) return html`<${NoMatch} />`;
  if (rows.length === 0) return html`<${Empty} title="No streams found."><p>Streams published by an invocation appear on that invocation's page.</p><//>`;
  return html`<table class="rows" data-rows aria-label="Streams">
    <thead><tr><th>Stream</th><th class="wide">Type</th><th class="end">Size</th><th class="end">Last write</th></tr></thead>
    <tbody>${rows.map((row) => html`<tr key=${row.name}>
      <td class="message-cell"><a class="row-link" href=${address(["streams", "of", row.name])}>${row.name}</a>${row.is_closed && html` <span class="tag">closed</span>`}</td>
      <td class="wide muted">${row.content_type}</td>
      <td class="end number">${bytes(row.bytes)}</td>
      <td class="end"><${Ago} at=${row.written_at} /></td>
    </tr>`)}</tbody>
  </table>`;
}

/** @param {{ onClose: () => void }} props */
function SubscriptionForm({ onClose }) {
  const [name, setName] = useState("");
  const [streams, setStreams] = useState("");
  const [url, setUrl] = useState("");
  async function save() {
    const names = words(streams);
    const patterns = names.filter((each) => each.includes("*"));
    if (patterns.length > 1) throw new Error("A subscription can have only one pattern. Create a subscription for each pattern.");
    const body = { type: "webhook", pattern: patterns[0], streams: names.filter((each) => !each.includes("*")), webhook: { url } };
    await send("PUT", path`perdure/stream-subscriptions/${name}`, body);
    go(address(["streams", "subscriptions", name]));
  }
  return html`<${FormDialog} title="New subscription" button="Save" onSubmit=${save} onClose=${onClose}>
    <${Field} title="Name" value=${name} set=${setName} required autofocus placeholder="archive" />
    <${Field} title="Streams" value=${streams} set=${setStreams} required placeholder="chat/*" />
    <${Field} title="Target" value=${url} set=${setUrl} required placeholder="service://Archive/take" />
  <//>`;
}
