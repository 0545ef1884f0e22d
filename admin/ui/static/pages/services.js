// The list of registered services, with their traffic and health.

import { percent, percentile, percentileText, totalOfService } from "../lib/history.js";
import { KINDS } from "../lib/services.js";
import { counted, grouped } from "../lib/sizes.js";
import { countText } from "../lib/totals.js";
import { useData } from "../parts/api.js";
import { Heading, Missing } from "../parts/basics.js";
import { Filter, filtered, Long, NoMatch } from "../parts/filter.js";
import { html, lazy } from "../parts/html.js";
import { address } from "../parts/place.js";

const FirstService = lazy(() => import("../parts/first-service.js"), "FirstService");
const MINUTE = 60_000;
const HOUR = 60 * MINUTE;
const NAMES_MAX = 6;

/** Formats calls per minute, with one decimal place for low rates. @param {number} rate */
const rateText = (rate) => (rate === 0 ? "–" : rate < 0.1 ? "< 0.1" : rate < 10 ? rate.toFixed(1) : grouped(Math.round(rate)));

export default function Services() {
  const data = useData("services", { every: 15_000, topics: "registry" });
  const history = useData("perdure/history?range=1h", { every: 10_000 }).value;
  const overview = useData("perdure/overview", { topics: "overview" }).value;
  const all = data.value?.services;
  if (!all) return html`<${Heading} title="Services">Services<//><${Missing} data=${data} what="services" />`;
  const minutes = history && Math.max(Date.now() - Math.max(Date.parse(history.since), Date.now() - HOUR), MINUTE) / MINUTE;
  const services = filtered(all, (/** @type {any} */ each) => [each.name, ...each.handlers.map((/** @type {any} */ { name }) => name)]);
  return html`
    <${Heading} title="Services">Services <span class="count">${services.length}</span><//>
    <${Filter} count=${all.length} what="Service, handler" />
    ${all.length > 0 && services.length === 0 && html`<${NoMatch} />`}
    ${all.length === 0 && html`<${FirstService} onDone=${data.reload} />`}
    ${services.length > 0 && html`<${Long} rows=${services}>${(/** @type {any[]} */ drawn) => html`<table class="rows" data-rows aria-label="Services">
      <thead><tr><th>Service</th><th class="wide">Handlers</th><th class="end">In flight</th><th class="end">Calls per minute</th>
        <th class="end wide">Failed</th><th class="end wide">p95</th></tr></thead>
      <tbody>${drawn.map((/** @type {any} */ { name, ty, handlers, ...service }) => {
        const ended = totalOfService(history?.handlers ?? [], name, { handlers });
        const { scheduled: _, ...counts } = overview?.services.find((/** @type {any} */ each) => each.service === name)?.counts ?? {};
        const inFlight = Object.values(counts).reduce((sum, count) => sum + Number(count), 0);
        const p95 = percentile(ended.durations, 0.95);
        return html`<tr key=${name}>
          <td><a class="row-link" href=${address(["services", name])}>${name}</a> <span class="muted">${KINDS[/** @type {keyof typeof KINDS} */ (ty)] ?? ty}</span>${!service.public && html` <span class="tag">private</span>`}${service.pauses?.map(
            (/** @type {any} */ { target }) => html` <span class="tag bad">${target === name ? "paused" : `${target.split("/")[1]} paused`}</span>`,
          )}</td>
          <td class="muted wide">${handlers.length > NAMES_MAX ? counted(handlers.length, "handler") : handlers.map((/** @type {any} */ each) => each.name).join(", ")}</td>
          <td class="end number">${inFlight || overview?.is_complete === false ? html`<a href=${address(["invocations"], { view: "flight", service: name })}>${countText(inFlight, overview.is_complete)}</a>` : "–"}</td>
          <td class="end number">${history ? rateText(ended.ended / minutes) : ""}</td>
          <td class=${`end number wide${ended.failed ? " bad" : " muted"}`}>${percent(ended.failed, ended.ended)}</td>
          <td class="end number wide">${percentileText(p95, ended.measuredUpToMs)}</td>
        </tr>`;
      })}</tbody>
    </table>`}<//>`}
  `;
}
