// The invocations that finished in the last hour, week or month: a chart, and totals by handler.

import { signal, useComputed, useState } from "../vendor/libraries.js";
import { byHandler, percent, percentile, percentileText } from "../lib/history.js";
import { barsOf, dateAndTime, failedIn, labelsOf, periodOf, periodText, RANGES, startOf } from "../lib/periods.js";
import { counted, grouped } from "../lib/sizes.js";
import { moment } from "../lib/times.js";
import { useData } from "./api.js";
import { Missing, Name, Trouble } from "./basics.js";
import { html, lazy } from "./html.js";
import { address, place } from "./place.js";
import { now, zone } from "./settings.js";

/** @typedef {import("../lib/periods.js").Range} Range
 * @typedef {import("./api.js").Data} Data */

const PeriodFailures = lazy(() => import("./period-failures.js"), "PeriodFailures");
const MINUTE = 60_000;
const HEIGHT = 72;
const SHOWN = 5;
const EVERYTHING = new URLSearchParams();

const phone = matchMedia("(max-width: 720px)"); // as in app.css
const isNarrow = signal(phone.matches);
phone.addEventListener("change", () => (isNarrow.value = phone.matches));

/** Returns the start of the current minute, and renders again when it changes. @returns {number} */
export const useMinute = () => useComputed(() => Math.floor(now.value / MINUTE) * MINUTE).value;

/** @param {string} at */
export const time = (at) => moment(Date.parse(at), zone()).slice(11, 16);

/** Loads a range of the history. Long ones are read from disk, and so less often. @param {Range | null} range @param {URLSearchParams} target */
export const useHistory = (range, target) =>
  useData(range && `perdure/history?${new URLSearchParams([["range", range.name], ...target])}`, { every: range?.days ? MINUTE : 10_000 });

/** Returns the range in the URL, and its history. @param {Data} hour  The last hour, which pages load anyway. @param {URLSearchParams} target */
export function useRange(hour, target = EVERYTHING) {
  const range = RANGES.find(({ name }) => name === place.value.query.get("range")) ?? RANGES[0];
  const long = useHistory(range.days ? range : null, target);
  return { range, data: range.days ? long : hour };
}

/** Links to this page with another period, or none. @param {import("../lib/periods.js").Period | null} period @param {Record<string, string>} [changes] */
function linkTo(period, changes) {
  const [after, before] = period ? [period.from, period.to].map((at) => new Date(at).toISOString()) : [];
  return address(place.value.parts, { ...Object.fromEntries(place.value.query), after, before, ...changes });
}

/**
 * @param {{ data: Data, range: Range, target?: URLSearchParams, runs?: Data }} props
 *   `target` filters the chart's invocations. A workflow's chart shows `runs` instead of `data`.
 */
export function History({ data, range, target = EVERYTHING, runs }) {
  const charted = runs ?? data;
  const error = data.error ?? charted.error;
  const period = periodOf(place.value.query);
  const failed = period && charted.value && failedIn(charted.value.points, period);
  const missing = [...new Set([data, charted].flatMap(({ value }) => value?.missing ?? []))];
  return html`<section class="history" aria-labelledby="history">
    <header class="section-head"><h2 id="history">History</h2><span class="space"></span>
      <nav class="tabs" aria-label="Range">${RANGES.map((each) => html`<a href=${linkTo(null, { range: each.days ? each.name : "" })}
        aria-current=${each === range ? "true" : undefined}>${each.title}</a>`)}</nav></header>
    ${error ? html`<${Trouble} error=${error} />` : !charted.value && html`<${Missing} data=${charted} what="the history" />`}
    ${missing.length > 0 && html`<p class="message bad" role="status">${
      missing.length === 1 ? `Partition ${missing[0]} is` : `${missing.length} partitions are`} unavailable, so these statistics are incomplete.</p>`}
    ${charted.value && html`<${Chart} of=${charted.value} range=${range} period=${period} noun=${runs ? "run" : "invocation"} />`}
    ${period && charted.value && html`<${PeriodFailures} key=${`${period.from} ${period.to} ${failed}`} period=${period} count=${failed} target=${target} close=${linkTo(null)} />`}
    ${data.value?.handlers.length > 0 && html`<${Totals} rows=${byHandler(data.value.handlers)} range=${range} hasService=${!target.has("service")} />`}
  </section>`;
}

/** The bars are one tab stop, and the arrow keys move between them. @param {KeyboardEvent} event */
function moveFocus(event) {
  const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
  if (!step || event.altKey || event.metaKey) return;
  event.preventDefault();
  const links = [.../** @type {HTMLElement} */ (event.currentTarget).querySelectorAll("a")];
  links[links.findIndex((link) => link === event.target) + step]?.focus();
}

/** @param {{ of: any, range: Range, period: import("../lib/periods.js").Period | null, noun: string }} props  `of` is the admin API's history. */
function Chart({ of, range, period, noun }) {
  const minute = useMinute();
  const bars = barsOf(of, range, minute, isNarrow.value);
  const [ended, failed] = [bars.reduce((sum, bar) => sum + bar.ended, 0), bars.reduce((sum, bar) => sum + bar.failed, 0)];
  const top = Math.max(...bars.map((bar) => bar.ended), 1);
  const heightOf = (/** @type {number} */ count, /** @type {number} */ least) => ({ height: `${count && Math.max((count / top) * HEIGHT, least)}px` });
  const [since, start] = [Date.parse(of.since), startOf(range, minute)];
  const when = since > start ? `since counting began (${dateAndTime(since, zone())})` : range.days ? `since ${dateAndTime(start, zone())}` : "in the last hour";
  const chosen = bars.find(({ from, to }) => from === period?.from && to === period.to);
  const stop = chosen?.failed ? chosen : bars.findLast((bar) => bar.failed);
  return html`<figure>
    <figcaption><span>${ended ? `${counted(ended, noun)} finished ${when}, ${failed ? percent(failed, ended) : "none"} failed` : `No ${noun}s finished ${when}`}</span>
      <span class="space"></span>
      ${failed > 0 && html`<span class="swatch"><i class="ended"></i>succeeded or cancelled</span><span class="swatch"><i class="failed"></i>failed</span>`}
      ${ended > 0 && !bars[0].isCounted && html`<span class="swatch"><i class="uncounted"></i>not counted</span>`}</figcaption>
    ${ended > 0 && html`<div class="periods" onKeyDown=${moveFocus}>${bars.map((bar) => {
      const title = `${periodText(bar, zone())}: ${bar.isCounted ? `${grouped(bar.ended)} finished, ${grouped(bar.failed)} failed` : "not counted"}`;
      const parts = bar.ended > 0 && html`<i class="ended" style=${heightOf(bar.ended - bar.failed, 1)}></i><i class="failed" style=${heightOf(bar.failed, 2)}></i>`;
      return bar.failed
        ? html`<a key=${bar.from} href=${linkTo(bar === chosen ? null : bar)} title=${title} tabindex=${bar === stop ? 0 : -1} aria-current=${bar === chosen ? "true" : undefined}>${parts}</a>`
        : html`<span key=${bar.from} class=${bar.isCounted ? "" : "uncounted"} title=${title}>${parts}</span>`;
    })}</div>
    <p class="axis" aria-hidden="true">${labelsOf(bars, range, zone(), isNarrow.value).map(({ text, place }) => html`<span style=${{ left: `${place * 100}%` }}>${text}</span>`)}<span>now</span></p>`}
  </figure>`;
}

/** @param {{ rows: ReturnType<typeof byHandler>, range: Range, hasService: boolean }} props */
function Totals({ rows, range, hasService }) {
  const [shown, show] = useState(hasService ? SHOWN : 4 * SHOWN);
  return html`<table class="rows stacked totals" aria-label="Totals by handler">
    <thead><tr><th>${rows.every(({ task }) => task) ? "Task" : "Handler"}</th>${["Finished", "Failed", "Median", "p95"].map((title) => html`<th class="end">${title}</th>`)}</tr></thead>
    <tbody>${rows.slice(0, shown).map(({ service, handler, task, ended, failed, measuredUpToMs, durations }) => {
      // Tasks and built-in services have no page of their own.
      const link = task || service.startsWith("perdure.") ? address(["invocations"], { service, handler, key: task }) : address(["services", service, handler], { range: range.days ? range.name : "" });
      return html`<tr key=${`${service}/${handler}/${task}`}>
        <td>${service ? html`<a class="row-link" href=${link}><${Name} of=${task ?? (hasService ? `${service}/${handler}` : handler)} /></a>` : "All other handlers"}${
          task && handler !== "run" && html` <span class="tag">schedule</span>`}</td>
        <td class="end number">${grouped(ended)}<span class="narrow"> finished</span></td>
        <td class=${`end number ${failed ? "bad" : "muted"}`}>${percent(failed, ended)}${failed > 0 && ` (${grouped(failed)})`}<span class="narrow"> failed</span></td>
        ${[0.5, 0.95].map((share, index) => html`<td class="end number"><span class="narrow">${index ? "p95" : "median"} </span>${percentileText(percentile(durations, share), measuredUpToMs)}</td>`)}
      </tr>`;
    })}</tbody>
  </table>
  ${rows.length > shown && html`<p class="older"><button type="button" onClick=${() => show(20 * shown)}>Show more (${grouped(rows.length)} in total)</button></p>`}`;
}
