// The list of keyed services, which are objects and workflows.

import { KINDS } from "../lib/services.js";
import { someOf } from "../lib/sizes.js";
import { useData } from "../parts/api.js";
import { Empty, Heading, Missing } from "../parts/basics.js";
import { Filter, filtered, Long, NoMatch } from "../parts/filter.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";

export default function Objects() {
  const data = useData("services", { every: 15_000 });
  if (!data.value) return html`<${Heading} title="Objects">Objects<//><${Missing} data=${data} what="services" />`;
  const all = data.value.services.filter((/** @type {any} */ each) => each.ty !== "Service");
  const keyed = filtered(all, (/** @type {any} */ each) => [each.name]);
  return html`
    <${Heading} title="Objects">Objects<//>
    <${Filter} count=${all.length} what="Service" />
    ${all.length > 0 && keyed.length === 0 && html`<${NoMatch} />`}
    ${all.length === 0 && html`<${Empty} of="objects or workflows" title="No objects or workflows are registered." />`}
    ${keyed.length > 0 && html`<${Long} rows=${keyed}>${(/** @type {any[]} */ drawn) => html`<table class="rows" data-rows aria-label="Objects and workflows">
      <thead><tr><th>Service</th><th>Type</th><th class="wide">Handlers</th></tr></thead>
      <tbody>${drawn.map((/** @type {any} */ { name, ty, handlers }) => html`<tr key=${name}>
        <td><a class="row-link" href=${address(["objects", name])}>${name}</a></td>
        <td class="muted">${KINDS[/** @type {keyof typeof KINDS} */ (ty)]}</td>
        <td class="muted wide">${someOf(handlers.map((/** @type {any} */ each) => each.name))}</td>
      </tr>`)}</tbody>
    </table>`}<//>`}
  `;
}
