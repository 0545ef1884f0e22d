// The deployments page, which shows which versions are serving, still needed or failing.

import { useState } from "../vendor/libraries.js";
import { placeOf } from "../lib/services.js";
import { counted, grouped } from "../lib/sizes.js";
import { path, send } from "../parts/api.js";
import { Ago, Empty, Heading, Id, Missing } from "../parts/basics.js";
import { DeployWatch, useDeployments, useRollouts } from "../parts/deploy-watch.js";
import { Filter, filtered, Long, NoMatch } from "../parts/filter.js";
import { FirstService } from "../parts/first-service.js";
import { FormDialog } from "../parts/forms.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";
import { may } from "../parts/session.js";
import { Register } from "../parts/register.js";

const SERVICES_SHOWN = 20;
const isNeeded = (/** @type {any} */ use) => use.latest_of.length > 0 || use.unfinished > 0 || use.processes?.length > 0;

/** @param {{ parts: string[] }} props */
export default function Deployments({ parts }) {
  const chosen = parts[1];
  const { all, error, isComplete, reload } = useDeployments();
  const rollouts = useRollouts();
  const [dialog, open] = useState(/** @type {"register" | "remove" | null} */ (null));
  if (!all) return html`<${Heading} title="Deployments">Deployments<//><${Missing} data=${{ value: null, error, reload }} what="deployments" />`;
  const known = all.filter((/** @type {any} */ each) => !chosen || each.id === chosen).reverse();
  const rows = filtered(known, (/** @type {any} */ each) => [each.id, placeOf(each), ...each.services.map((/** @type {any} */ { name }) => name)]);
  const compared = rollouts.value?.rollouts.filter((/** @type {any} */ { previous, failing }) => previous || failing.length > 0) ?? [];
  const unneeded = isComplete ? known.filter((/** @type {any} */ { use }) => !isNeeded(use)) : [];
  return html`
    <header class="page-head">
      <${Heading} title="Deployments">Deployments <span class="count">${rows.length}</span><//>
      ${all.some((/** @type {any} */ { use }) => use.processes) && html`<a href=${address(["workers"])}>Workers</a>`}
      ${unneeded.length > 0 && may("deployments") && html`<button type="button" onClick=${() => open("remove")}>Remove ${unneeded.length} unused</button>`}
      ${may("deployments") && html`<button type="button" class="main" onClick=${() => open("register")}>Register</button>`}
    </header>
    <${Filter} count=${known.length} what="Address, service, id" />
    ${known.length > 0 && rows.length === 0 && html`<${NoMatch} />`}
    ${known.length === 0 && (chosen
      ? html`<${Empty} title="Deployment not found."><a href="deployments">All deployments</a><//>`
      : html`<${FirstService} of="deployments" onDone=${reload} />`)}
    ${!chosen && html`<${DeployWatch} of=${compared} onDone=${() => { reload(); rollouts.reload(); }} />`}
    <${Long} rows=${rows}>${(/** @type {any[]} */ drawn) => html`<ul class="cards">${drawn.map((each) => html`<${Deployment} key=${each.id} of=${each} isComplete=${isComplete} />`)}</ul>`}<//>
    ${dialog === "register" && html`<${Register} onClose=${() => open(null)} onDone=${reload} />`}
    ${dialog === "remove" && html`<${Remove} of=${unneeded} onClose=${() => open(null)} onDone=${reload} />`}
  `;
}

/** @param {{ of: any, isComplete: boolean }} props  `isComplete` is true if all in-flight invocations were counted. */
function Deployment({ of, isComplete }) {
  const { use } = of;
  const isLatest = use.latest_of.length > 0;
  return html`<li>
    <header class="section-head">
      <h2>${placeOf(of)}</h2>
      ${(isComplete || isNeeded(use)) && html`<span class=${isLatest ? "tag good" : "tag"}>${isLatest ? "latest" : isNeeded(use) ? "in use" : "unused"}</span>`}
      <span class="space"></span>
      <span class="muted">registered <${Ago} at=${of.created_at} /></span>
    </header>
    <p>
      ${use.unfinished === 0
        ? !isComplete ? "Not all in-flight invocations were counted, so some may use this deployment." : isNeeded(use) ? "No in-flight invocations." : `This deployment is unused and ${use.processes ? "will be removed automatically after a day" : "can be removed"}.`
        : html`Used by ${!isComplete && "at least "}<a href=${address(["invocations"], { view: "flight", deployment: of.id })}>${counted(use.unfinished, "invocation")}</a>${
            use.oldest_at && html`, oldest created <a href=${address(["invocations", use.oldest])}><${Ago} at=${use.oldest_at} /></a>`
          }.`}
      ${use.failing > 0 && html` <a class="bad" href=${address(["invocations"], { status: "backing-off,paused", deployment: of.id })}>${grouped(use.failing)} failing or paused</a>`}
    </p>
    ${use.processes && html`<${Processes} of=${use.processes} />`}
    <p class="names">${of.services.slice(0, SERVICES_SHOWN).map((/** @type {any} */ { name, revision }) => html`<span><a href=${address(["services", name])}>${name}</a>${revision > 1 && html`<span class="muted"> revision ${revision}</span>`}</span>`)}
      ${of.services.length > SERVICES_SHOWN && html`<span class="muted">and ${of.services.length - SERVICES_SHOWN} more</span>`}</p>
    <p class="muted details"><${Id} id=${of.id} />${of.sdk_version && html`<span>${of.sdk_version}</span>`}</p>
  </li>`;
}

/** The connected workers, grouped by machine. @param {{ of: any[] }} props */
function Processes({ of }) {
  if (of.length === 0) return html`<p class="warn">No workers connected.</p>`;
  const machines = [...new Set(of.map(({ machine }) => machine))];
  return html`<p>${machines.map((machine, index) => {
    const there = of.filter((each) => each.machine === machine);
    return html`${index > 0 && ", "}<span title=${there.map(({ pid }) => `pid ${pid}`).join(", ")}>${counted(there.length, "worker")} on ${machine} since <${Ago} at=${there[0].since} /></span>`;
  })}</p>`;
}

/** @param {{ of: any[], onClose: () => void, onDone: () => void }} props */
function Remove({ of, onClose, onDone }) {
  async function remove() {
    for (const { id } of of) await send("DELETE", path`deployments/${id}`);
  }
  return html`<${FormDialog} title=${`Remove ${counted(of.length, "deployment")}?`} button="Remove" look="danger solid" onSubmit=${() => remove().finally(onDone)} onClose=${onClose}>
    <p>No invocations use these deployments, and newer ones serve their services. This can't be undone, but you can register them again.</p>
    <ul class="plain">${of.map((each) => html`<li>${placeOf(each)}</li>`)}</ul>
  <//>`;
}
