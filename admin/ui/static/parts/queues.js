// The objects with the longest queues, and the invocation that holds each lock.

import { grouped } from "../lib/sizes.js";
import { Took } from "./basics.js";
import { html } from "./html.js";
import { address } from "./place.js";
import { Sentence } from "./sentence.js";

/** @param {{ of: any[] }} props */
export function Queues({ of }) {
  return html`<section aria-labelledby="queues">
    <h2 id="queues">Queues</h2>
    <table class="rows" data-rows aria-label="Queues">
      <thead><tr><th>Key</th><th class="end">Waiting</th><th class="wide">Locked by</th><th class="wide">Reason</th><th class="end">Duration</th></tr></thead>
      <tbody>${of.map(({ service, key, waiting, holder, held_by: target, why, held_since: since }) => html`<tr key=${`${service}/${key}`}>
        <td class="message-cell"><a class="row-link" href=${address(["objects", service, key])}>${service}/<strong>${key || "“”"}</strong></a></td>
        <td class="end number">${grouped(waiting)}</td>
        <td class="wide message-cell"><a href=${address(["invocations", holder])}>${target?.split("/").pop() ?? "an invocation"}</a></td>
        <td class="wide muted message-cell">${why && html`<${Sentence} text=${why} isShort=${true} />`}</td>
        <td class="end muted"><${Took} from=${since} /></td>
      </tr>`)}</tbody>
    </table>
  </section>`;
}
