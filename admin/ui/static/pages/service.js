// The service page: its activity, handlers, settings and newest invocations.

import { mainHandler } from "../lib/history.js";
import { content, handlerKind, KINDS } from "../lib/services.js";
import { readable } from "../lib/times.js";
import { Activity } from "../parts/activity.js";
import { path, useData } from "../parts/api.js";
import { Ago, Empty, Heading, Missing } from "../parts/basics.js";
import { Act } from "../parts/forms.js";
import { Gathering } from "../parts/gathering.js";
import { History, useHistory, useRange } from "../parts/history.js";
import { html } from "../parts/html.js";
import { InvocationTable } from "../parts/invocation-table.js";
import { address } from "../parts/place.js";
import { Playground } from "../parts/playground.js";
import { may } from "../parts/session.js";
import { Slowness } from "../parts/slowness.js";

/** Each duration setting's label, API field and display text for zero. */
const SETTINGS = [
  ["Journal retention", "journal_retention", "none"],
  ["Idempotency retention", "idempotency_retention", "none"],
  ["Workflow retention", "workflow_completion_retention", "none"],
  ["Inactivity timeout", "inactivity_timeout", "immediate"],
  ["Abort timeout", "abort_timeout", "immediate"],
];

/** @param {{ parts: string[] }} props */
export default function Service({ parts }) {
  const [, name, handlerName] = parts;
  const data = useData(path`services/${name}`, { every: 15_000 });
  const target = new URLSearchParams({ service: name, ...(handlerName && { handler: handlerName }) });
  const activity = useData(`perdure/overview/handlers?${target}`, { every: 5_000 });
  const newest = useData(`perdure/invocations?order=newest&limit=15&scan=5000&partial=true&${target}`, { topics: `service:${name}` });
  const history = useData(`perdure/history?range=1h&${target}`, { every: 10_000 });
  const { range, data: ranged } = useRange(history, target);
  const service = data.value;
  // A workflow's chart counts its runs, and not the calls that poll it.
  const main = handlerName ? undefined : mainHandler(service);
  const charted = main ? new URLSearchParams({ service: name, handler: main }) : target;
  const runs = useHistory(main ? range : null, charted);
  if (!service) return html`<${Heading} title=${name}>${name}<//><${Missing} data=${data} what="the service" />`;
  const handlers = service.handlers.filter((/** @type {any} */ each) => !handlerName || each.name === handlerName);
  const title = handlerName ? `${name}/${handlerName}` : name;
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="services">Services</a>${handlerName && html` / <a href=${address(["services", name])}>${name}</a>`}</p>
      <${Heading} title=${title}>${handlerName ?? name}${!handlerName && html` <span class="count">${KINDS[/** @type {keyof typeof KINDS} */ (service.ty)]}</span>`}<//>
      ${handlerName ? handlers.map((/** @type {any} */ each) => html`<${Signature} of=${each} />`) : service.documentation && html`<p class="lead">${service.documentation}</p>`}
      ${handlers.length > 0 && html`<${Pauses} of=${service} target=${title} onDone=${data.reload} />`}
    </header>
    <div class="columns">
      <div class="column-main">
        ${handlers.length > 0 && html`<${Activity} data=${activity} service=${name} handlers=${handlers.map((/** @type {any} */ each) => each.name)} />`}
        ${handlers.length > 0 && html`<${History} data=${ranged} range=${range} target=${charted} runs=${main && runs} />`}
        ${handlerName && handlers.map((/** @type {any} */ handler) => html`<section key=${handler.name} aria-label=${handler.name}>
          ${may("invocations") && html`<${Playground} service=${service} handler=${handler} onCalled=${newest.reload} />`}
          <${Schema} title="Input" schema=${handler.input_json_schema} />
          <${Schema} title="Result" schema=${handler.output_json_schema} />
        </section>`)}
        ${!(handlerName && handlers.length) && html`<section aria-labelledby="handlers">
          <h2 id="handlers">Handlers</h2>
          ${handlers.length === 0 && html`<${Empty} title=${`${name} has no handler ${handlerName}.`} />`}
          ${handlers.length > 0 && html`<table class="rows" data-rows aria-label="Handlers">
            <thead><tr><th>Name</th><th class="wide">Runs</th><th>Accepts</th><th>Returns</th></tr></thead>
            <tbody>${handlers.map((/** @type {any} */ handler) => html`<tr key=${handler.name}>
              <td><a class="row-link" href=${address(["services", name, handler.name])}>${handler.name}</a>${handler.documentation && html`<p class="muted">${handler.documentation}</p>`}</td>
              <td class="muted wide">${handlerKind(handler.ty)}</td>
              <td class="muted">${content(handler.input_description)}</td><td class="muted">${content(handler.output_description)}</td>
            </tr>`)}</tbody>
          </table>`}
        </section>`}
        ${!range.days && html`<${Slowness} rows=${history.value?.handlers ?? []} service=${name} />`}
        <section aria-labelledby="newest">
          <header class="section-head"><h2 id="newest">Recent invocations</h2><span class="space"></span>
            <a href=${address(["invocations"], { service: name, handler: handlerName })}>All</a></header>
          ${newest.value?.invocations.length
            ? html`<${InvocationTable} rows=${newest.value.invocations} label="Recent invocations" />`
            : newest.value && html`<${Empty} title=${newest.value.cursor ? "No recent invocations." : "No invocations yet."} />`}
        </section>
      </div>
      <aside class="facts" aria-label="Settings"><dl>
        <div><dt>Deployment</dt><dd><a href=${address(["deployments", service.deployment_id])}><code>${service.deployment_id.slice(0, 11)}…</code></a></dd></div>
        <div><dt>Revision</dt><dd>${service.revision}</dd></div>
        ${handlerName && service.ty === "Service" && html`<${Gathering} service=${name} handler=${handlerName} />`}
        <div><dt>Visibility</dt><dd>${service.public ? "public" : "private"}<${Override} of=${service} field="public" label="Visibility" onDone=${data.reload} /></dd></div>
        ${SETTINGS.filter(([, field]) => service[field]).map(
          ([text, field, zero]) => html`<div><dt>${text}</dt><dd>${service[field] === "0s" ? zero : readable(service[field])}<${Override} of=${service} field=${field} label=${text} onDone=${data.reload} /></dd></div>`,
        )}
      </dl></aside>
    </div>
  `;
}

/** @param {string} target  A service, or `Service/handler`. */
function pathOf(target) {
  const [service, handler] = target.split("/");
  return handler ? path`perdure/services/${service}/handlers/${handler}` : path`perdure/services/${service}`;
}

/** The pauses that affect a service or a handler, with buttons to pause and resume. @param {{ of: any, target: string, onDone: () => void }} props */
function Pauses({ of, target, onDone }) {
  const covers = (/** @type {any} */ pause) => [of.name, target].includes(pause.target);
  const pauses = (of.pauses ?? []).filter((/** @type {any} */ pause) => target === of.name || covers(pause));
  return html`
    ${pauses.map((/** @type {any} */ pause) => html`<div class="lead" key=${pause.target}>
      <strong class="bad">${pause.target} was paused</strong> <${Ago} at=${pause.since} />. Any calls wait until you resume it.${" "}
      ${may("invocations") && html`<${Act} title="Resume" target=${`${pathOf(pause.target)}/resume`} question=${`All waiting calls to ${pause.target} will run.`} onDone=${onDone} />`}
    </div>`)}
    ${may("invocations") && !pauses.some(covers) && html`<div class="actions"><${Act} title="Pause" target=${`${pathOf(target)}/pause`} onDone=${onDone}
      question=${`Calls to ${target} are still accepted, but wait until you resume it. Running attempts stop after their current steps.`} /></div>`}
  `;
}

/** @param {{ of: any, field: string, label: string, onDone: () => void }} props */
function Override({ of, field, label, onDone }) {
  if (!of.overrides?.includes(field)) return null;
  return html` <span class="tag">overrides code</span> ${may("deployments") && html`<${Act} title="Reset" look="in-row" method="DELETE"
    target=${path`perdure/services/${of.name}/overrides?setting=${field}`} question=${`The ${label.toLowerCase()} of ${of.name} will follow its code again.`} onDone=${onDone} />`}`;
}

/** @param {{ of: any }} props */
function Signature({ of }) {
  return html`<p class="lead">${of.documentation && html`${of.documentation}<br />`}Runs ${handlerKind(of.ty)}. Accepts ${content(of.input_description)} and returns ${content(of.output_description)}.</p>`;
}

/** @param {{ title: string, schema: unknown }} props */
function Schema({ title, schema }) {
  if (!schema) return null;
  return html`<details><summary>${title} as JSON schema</summary><pre>${JSON.stringify(schema, null, 2)}</pre></details>`;
}
