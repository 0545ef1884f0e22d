// The stream subscription page: its consumer's status, progress and actions.

import { counted, grouped } from "../lib/sizes.js";
import { path, useData } from "../parts/api.js";
import { Ago, At, Empty, Heading, Missing } from "../parts/basics.js";
import { Act } from "../parts/forms.js";
import { html } from "../parts/html.js";
import { address, go } from "../parts/place.js";
import { Sentence } from "../parts/sentence.js";
import { may } from "../parts/session.js";
import { SubscriptionStatus } from "../parts/subscription-status.js";

/** @param {{ parts: string[] }} props */
export default function Subscription({ parts }) {
  const name = parts[2];
  const target = path`perdure/stream-subscriptions/${name}`;
  const data = useData(target);
  const found = data.value;
  if (!found) return html`<${Heading} title=${name}>${name}<//><${Missing} data=${data} what="the subscription" />`;
  const canRetry = ["failing", "unclaimed"].includes(found.status);
  /** @type {[string, any][]} */
  const facts = [
    ["Target", found.url],
    ["Wakes consumers via", found.wake_stream && html`<a href=${address(["streams", "of", found.wake_stream])}>${found.wake_stream}</a>`],
    ["Streams", found.pattern ?? grouped(found.stream_count)],
    ["Behind", found.behind_count > 0 && `${grouped(found.behind_count)} of ${grouped(found.stream_count)}`],
    ["Unacknowledged since", found.behind_since && html`<${Ago} at=${found.behind_since} />`],
    ["Consumer", found.worker],
    ["Lease expires", found.lease_ends_at && html`<${At} at=${found.lease_ends_at} />`],
    ["Called", counted(found.wake_count, "time")],
    ["Created", html`<${Ago} at=${found.created_at} />`],
  ];
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="streams">Streams</a></p>
      <${Heading} title=${name}>${name} <span class="count"><${SubscriptionStatus} of=${found.status} /></span><//>
      ${found.description && html`<p class="muted">${found.description}</p>`}
      ${found.problem && html`<p class="message bad">${found.problem}</p>`}
      ${found.advice && html`<p>${found.advice.split("`").map((/** @type {string} */ text, /** @type {number} */ index) => (index % 2 ? html`<code>${text}</code>` : html`<${Sentence} text=${text} />`))}</p>`}
      ${may("cluster") && html`<div class="actions">
        ${canRetry && html`<${Act} key=${found.status} title="Call now" look="main" target=${`${target}/retry`} onDone=${data.reload} />`}
        <${Act} title="Remove" look="danger" method="DELETE" target=${target} question=${`The read positions of ${name} will be lost. The streams are not deleted.`} onDone=${() => go("streams")} />
      </div>`}
    </header>
    <div class="columns">
      <section class="column-main" aria-label="Streams">
        ${found.streams.length === 0 && html`<${Empty} title="No matching streams yet." />`}
        ${found.streams.length > 0 && html`<table class="rows" data-rows aria-label="Streams">
          <thead><tr><th>Stream</th><th class="end">Unacknowledged</th></tr></thead>
          <tbody>${found.streams.map((/** @type {any} */ each) => html`<tr key=${each.name}>
            <td class="message-cell"><a class="row-link" href=${address(["streams", "of", each.name])}>${each.name}</a></td>
            <td class="end number">${each.lag === undefined ? html`<span class="muted">unknown</span>` : grouped(each.lag)}</td>
          </tr>`)}</tbody>
        </table>`}
        ${found.stream_count > found.streams.length && html`<p class="muted">Showing ${found.streams.length} of ${grouped(found.stream_count)} streams, starting with those that have unread data.</p>`}
      </section>
      <aside class="facts" aria-label="Details"><dl>${facts.filter(([, value]) => value).map(([title, value]) => html`<div><dt>${title}</dt><dd>${value}</dd></div>`)}</dl></aside>
    </div>
  `;
}
