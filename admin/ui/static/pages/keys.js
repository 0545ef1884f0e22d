// The list of object keys in a service or scope, with their lock holders.

import { useState } from "../vendor/libraries.js";
import { bytes, grouped } from "../lib/sizes.js";
import { get, path, useData } from "../parts/api.js";
import { Empty, Heading, Missing, NotShown, Took } from "../parts/basics.js";
import { html } from "../parts/html.js";
import { Icon } from "../parts/icons.js";
import { address, change, place } from "../parts/place.js";

/** @param {{ parts: string[] }} props */
export default function Keys({ parts: [, service] }) {
  const [prefix, scope] = ["prefix", "scope"].map((name) => place.value.query.get(name) ?? "");
  const target = path`perdure/objects/${service}?limit=100&prefix=${prefix}` + (scope && path`&scope=${scope}`);
  const data = useData(target, { keeps: true });
  const [more, setMore] = useState({ target, rows: /** @type {any[]} */ ([]), next: /** @type {string | undefined} */ (undefined) });
  const isMore = more.target === target && more.rows.length > 0;
  const rows = [...(data.value?.objects ?? []), ...(isMore ? more.rows : [])];
  const next = isMore ? more.next : data.value?.next_after;
  const [isChoosing, chooseScope] = useState(false);
  const pools = useData(isChoosing ? "perdure/limits" : null, { every: 0 }).value?.pools ?? [];

  async function loadMore() {
    const page = await get(`${target}&after=${encodeURIComponent(next)}`);
    setMore({ target, rows: [...(isMore ? more.rows : []), ...page.objects], next: page.next_after });
  }

  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="objects">Objects</a></p>
      <${Heading} title=${`${service} – Objects`}>${service} <span class="count">${grouped(rows.length)}${next !== undefined ? "+" : ""}</span><//>
    </header>
    <div class="filter"><div class="filter-field"><${Icon} name="search" />
      <input id="filter" type="text" aria-label="Filter by prefix" placeholder="Filter by prefix …" autocomplete="off" spellcheck=${false}
        value=${prefix} onInput=${(/** @type {any} */ event) => change({ prefix: event.target.value }, { replace: true })} /></div>
      <label class="check">Scope<input type="text" class="short" list="scopes" placeholder="none" autocomplete="off" spellcheck=${false} value=${scope} onFocus=${() => chooseScope(true)}
        onChange=${(/** @type {any} */ event) => change({ scope: event.target.value.trim() })} /></label>
      <datalist id="scopes">${pools.filter((/** @type {any} */ { pool }) => !/\//.test(pool)).map((/** @type {any} */ { pool }) => html`<option value=${pool} />`)}</datalist></div>
    ${!data.value && html`<${Missing} data=${data} what="keys" />`}
    <${NotShown} of=${data.value?.missing} what="keys" />
    ${data.value && rows.length === 0 && html`<${Empty} of=${prefix ? "" : "keys"} title=${prefix ? "No keys match this prefix." : scope ? `No keys in scope ${scope}.` : "No keys yet."} />`}
    ${rows.length > 0 && html`<table class="rows" data-rows aria-label="Keys">
      <thead><tr><th>Key</th><th>Lock</th><th class="end wide">State</th></tr></thead>
      <tbody>${rows.map((row) => html`<tr key=${row.key}>
        <td class="message-cell"><a class="row-link" href=${address(["objects", service, row.key], { scope })}>${row.key || "“”"}</a></td>
        <td class="muted">${row.holder ? html`locked for <${Took} from=${row.held_since} />${row.waiting > 0 && html`, <strong>${grouped(row.waiting)} waiting</strong>`}` : "unlocked"}</td>
        <td class="end number wide muted">${row.state_count ? bytes(row.state_size) : "none"}</td>
      </tr>`)}</tbody>
    </table>`}
    ${scope && data.value && html`<p class="muted">Within a scope, only keys that have state or promises, or are locked by an invocation, are listed.</p>`}
    ${prefix && data.value && !rows.some(({ key }) => key === prefix) && html`<p class="muted message-cell"><a href=${address(["objects", service, prefix], { scope })}>Open ${prefix}</a>, although it isn't listed.</p>`}
    ${next !== undefined && html`<p class="older"><button type="button" onClick=${loadMore}>Show more</button></p>`}
  `;
}
