// The shared table of invocations: status, target, labels, input, reason, age and optional columns.

import { encodeLabel } from "../lib/filters.js";
import { visible } from "../lib/json-text.js";
import { Ago, Status, Target, Took } from "./basics.js";
import { WidthHandle } from "./column-width.js";
import { html } from "./html.js";
import { InputPreview, usePreviews } from "./input-preview.js";
import { address } from "./place.js";
import { Sentence } from "./sentence.js";
import { may } from "./session.js";

const LABELS_SHOWN = 4;

/** The labels of an invocation, each a link to all invocations that have it. @param {{ of: Record<string, string> }} props */
export function Labels({ of }) {
  return Object.entries(of).map(([name, value]) => html`<div><a href=${address(["invocations"], { label: encodeLabel(`${name}=${value}`) })}>${name}=${value}</a></div>`);
}

/** A row's flags and labels. @param {{ of: any }} props */
function Tags({ of: { labels = {}, moved, has_incomplete_saga: isFlagged } }) {
  const texts = Object.entries(labels).map(([name, value]) => `${name}=${value}`);
  if (texts.length === 0 && !moved && !isFlagged) return null;
  return html`<div class="tags">
    ${isFlagged && html`<a class="tag bad" href=${address(["invocations"], { saga: "incomplete" })}>saga incomplete</a>`}
    ${moved && html`<span class="tag moved" title=${`${moved.cause === "resume" ? "Resumed" : "Moved automatically"} from ${moved.from_deployment}`}>moved to new code</span>`}
    ${texts.slice(0, LABELS_SHOWN).map((text) => html`<a class="tag" title=${visible(text)} href=${address(["invocations"], { label: encodeLabel(text) })}>${visible(text)}</a>`)}
    ${texts.length > LABELS_SHOWN && html`<span class="tag" title=${visible(texts.slice(LABELS_SHOWN).join("\n"))}>+${texts.length - LABELS_SHOWN}</span>`}
  </div>`;
}

/** The optional columns, each with a function that renders its cell. */
export const COLUMNS = [
  { name: "id", title: "ID", show: (/** @type {any} */ row) => html`<code title=${row.id}>${row.id.slice(0, 10)}…${row.id.slice(-4)}</code>` },
  { name: "caller", title: "Called by", show: (/** @type {any} */ row) => (row.invoked_by_id === row.id ? "a rerun" : row.invoked_by_id
    ? html`<a href=${address(["invocations", row.invoked_by_id])}>${row.invoked_by_target ?? "an invocation"}</a>` : "a client") },
  { name: "deployment", title: "Deployment", show: (/** @type {any} */ row) => row.deployment && html`<a href=${address(["deployments", row.deployment])}><code>${row.deployment.slice(0, 11)}…</code></a>` },
  { name: "retries", title: "Retries", isNumber: true, show: (/** @type {any} */ row) => row.retry_count },
  { name: "next", title: "Next attempt", show: (/** @type {any} */ row) => html`<${Ago} at=${row.next_retry_at} />` },
  { name: "idempotency", title: "Idempotency key", show: (/** @type {any} */ row) => row.idempotency_key && html`<code>${row.idempotency_key}</code>` },
  { name: "deadline", title: "Deadline", show: (/** @type {any} */ row) => html`<${Ago} at=${row.deadline_at} />` },
  { name: "steps", title: "Steps", isNumber: true, show: (/** @type {any} */ row) => row.command_count },
  { name: "finished", title: "Finished", show: (/** @type {any} */ row) => html`<${Ago} at=${row.completed_at} />` },
  { name: "expires", title: "Retained until", show: (/** @type {any} */ row) => html`<${Ago} at=${row.archived_until ?? row.expires_at} />` },
];

/** A short explanation of an invocation's status. @param {{ of: any }} props */
function Why({ of }) {
  if (of.reason.code === "succeeded") return html`in <${Took} from=${of.continued_at ?? of.created_at} to=${of.completed_at} />`;
  const { blocker, short } = of.reason;
  return html`${blocker && html`<strong class="bad">held up by a ${blocker} call: </strong>`}<${Sentence} text=${short} isShort=${true} />`;
}

/** @typedef {{ columns: string[], widths: Record<string, number>, onResize: import("./column-width.js").OnResize }} Layout */

/**
 * A column header.
 * @param {{ name: string, title: string, look: string, layout?: Layout }} props
 */
function Head({ name, title, look, layout }) {
  const width = layout?.widths[name];
  return html`<th class=${look} style=${{ width: width && `${width}px` }}>${title}${layout && html`<${WidthHandle} name=${name} title=${title} width=${width} onResize=${layout.onResize} />`}</th>`;
}

/** @param {{ rows: any[], label: string, layout?: Layout, chosen?: Set<string>, onChoose?: (id: string, isChosen: boolean) => void }} props
 *   `layout` adds optional columns, and makes the columns resizable. */
export function InvocationTable({ rows, label, layout, chosen, onChoose }) {
  const added = COLUMNS.filter(({ name }) => layout?.columns.includes(name));
  const widths = layout?.widths ?? {};
  const hasInputs = may("payloads");
  const previewOf = usePreviews(hasInputs ? rows : []);
  return html`<table class=${`rows invocations${added.length ? " more-columns" : ""}`} data-rows aria-label=${label}>
    <thead><tr>
      ${onChoose && html`<th class="choose"><span class="hidden">Select</span></th>`}
      <${Head} name="status" title="Status" look="status-column" layout=${layout} />
      <${Head} name="target" title="Invocation" look="target-column" layout=${layout} />
      ${hasInputs && html`<${Head} name="input" title="Input" look="input-column" layout=${layout} />`}
      <th class="why-column">Reason</th>
      ${added.map(({ name, title, isNumber }) => html`<${Head} key=${name} name=${name} title=${title} look=${isNumber ? "wide end" : "wide"} layout=${layout} />`)}
      <th class="end">Age</th>
    </tr></thead>
    <tbody>
      ${rows.map(
        (row) => html`<tr key=${row.id}>
          ${onChoose && html`<td class="choose"><input type="checkbox" aria-label=${`Select ${row.target}`} checked=${chosen?.has(row.id)}
            onChange=${(/** @type {any} */ event) => onChoose(row.id, event.target.checked)} /></td>`}
          <td class="status-column"><${Status} of=${row} /></td>
          <td class="target-column"><${Target} of=${row} /><${Tags} of=${row} /></td>
          ${hasInputs && html`<td class="input-column"><${InputPreview} of=${previewOf(row)} /></td>`}
          <td class="why"><span class="two-lines"><${Why} of=${row} /></span></td>
          ${added.map(({ name, isNumber, show }) => html`<td class=${isNumber ? "wide end number" : "wide added"} style=${{ maxWidth: widths[name] && `${widths[name]}px` }}>${show(row)}</td>`)}
          <td class="end age"><${Ago} at=${row.created_at} /></td>
        </tr>`,
      )}
    </tbody>
  </table>`;
}
