// The overview page: a health headline, key counts, failures, queues and services.

import { useState } from "../vendor/libraries.js";
import { curve, mainHandler, percent, percentile, percentileText, totalOfService } from "../lib/history.js";
import { separateMismatches } from "../lib/mismatches.js";
import { minutesSince } from "../lib/periods.js";
import { counted, grouped } from "../lib/sizes.js";
import { lookOf, VIEWS } from "../lib/statuses.js";
import { countText, sum, verdict } from "../lib/totals.js";
import { Actions } from "../parts/actions.js";
import { useData } from "../parts/api.js";
import { Ago, Empty, Heading, Missing, NotShown, Problems, Took } from "../parts/basics.js";
import { DeployWatch, useDeployments, useRollouts } from "../parts/deploy-watch.js";
import { Long } from "../parts/filter.js";
import { History, time, useMinute, useRange } from "../parts/history.js";
import { html, lazy } from "../parts/html.js";
import { Icon } from "../parts/icons.js";
import { address } from "../parts/place.js";
import { Queues } from "../parts/queues.js";
import { Headline } from "../parts/sentence.js";
import { may } from "../parts/session.js";

const Bulk = lazy(() => import("../parts/bulk.js"), "Bulk");
const FailedGroups = lazy(() => import("../parts/failed-groups.js"), "FailedGroups");
const FirstService = lazy(() => import("../parts/first-service.js"), "FirstService");

const MINUTE = 60_000;
const CURVE_HEIGHT = 24;
// A sparkline with fewer points would be meaningless.
const POINTS_MIN = 3;

const NUMBERS = [
  { title: "Failing", view: "failing", icon: "failing", tone: "bad" },
  { title: "Paused", view: "paused", icon: "paused", tone: "warn" },
  { title: "Queued", view: "turn", icon: "queue", tone: "" },
  { title: "In flight", view: "flight", icon: "running", tone: "" },
];

/** @param {{ severity: string }} problem */
const isCritical = ({ severity }) => severity === "critical";
/** A failing version has its own banner. @param {any} problem */
const isFailingVersion = ({ actions }) => actions?.some((/** @type {any} */ { verb }) => verb === "roll_back");

export default function Overview() {
  const cluster = useData("perdure/cluster", { topics: "cluster" });
  const data = useData("perdure/overview", { topics: "overview" });
  const failed = useData("perdure/overview/failed", { topics: "overview" });
  const history = useData("perdure/history?range=1h", { every: 10_000 });
  const { range, data: ranged } = useRange(history);
  const registered = useData("services", { every: MINUTE, topics: "registry" }).value?.services;
  const inFlight = useData("perdure/overview/history", { every: MINUTE / 2 }).value;
  const deployments = useDeployments();
  const rollouts = useRollouts();
  const minute = useMinute();
  const found = data.value;
  if (!found || !cluster.value) return html`<${Heading} title="Overview">Overview<//><${Missing} data=${found ? cluster : data} what="the overview" />`;
  const failing = sum(found.statuses, ["backing-off"]);
  const incompleteSagas = history.value?.incomplete_sagas ?? 0;
  const { mismatches, problems, failures } = separateMismatches(cluster.value.problems, found);
  const badVersions = rollouts.value?.rollouts.filter((/** @type {any} */ each) => each.failing.length > 0) ?? [];
  const others = problems.filter((each) => !isCritical(each) && !isFailingVersion(each));
  const isNew = may("cluster") && deployments.all?.length === 0 && found.services.length === 0;
  const title = failing.count ? `● ${failing.text} failing – Overview` : "Overview";
  return html`
    <${Heading} title=${title}><${Headline} text=${verdict(problems, { ...found, failures }, incompleteSagas, failed.value)} /><//>
    <${Problems} of=${[...problems.filter(isCritical), ...mismatches, ...others]} onDone=${cluster.reload} />
    <${DeployWatch} of=${badVersions} onDone=${() => [rollouts, cluster, deployments].forEach(({ reload }) => reload())} />
    <ul class="numbers">${NUMBERS.map((number) => html`<${Number} key=${number.view} of=${number} statuses=${found.statuses} points=${inFlight?.points ?? []} minute=${minute} />`)}</ul>
    ${incompleteSagas > 0 && html`<${IncompleteSagas} count=${incompleteSagas} />`}
    ${found.deadlocks.length > 0 && html`<${Deadlocks} of=${found.deadlocks} />`}
    ${failures.length > 0 && html`<${Failures} of=${failures} isComplete=${found.is_complete} deployments=${deployments.all ?? []} onDone=${data.reload} />`}
    ${(failed.error || failed.value?.groups.length > 0 || failed.value?.is_complete === false) && html`<${FailedGroups} data=${failed} />`}
    ${found.queues.length > 0 && html`<${Queues} of=${found.queues} />`}
    ${!isNew && html`<${History} data=${ranged} range=${range} />`}
    ${isNew
      ? html`<${FirstService} onDone=${deployments.reload} />`
      : html`<${Services} of=${found.services} isComplete=${found.is_complete} range=${range} history=${ranged.value} registered=${registered} />`}
    ${!found.is_complete && html`<p class="muted">Failure groups, keys and services are based on the newest ${grouped(found.looked_at)} in-flight invocations.</p>`}
    <${NotShown} of=${found.missing} what="invocations" />
  `;
}

/** @param {{ of: typeof NUMBERS[0], statuses: import("../lib/totals.js").Total[], points: any[], minute: number }} props
 *   `points` holds the last hour's counts. */
function Number({ of, statuses, points, minute }) {
  const wanted = VIEWS.find(({ name }) => name === of.view)?.statuses.split(",") ?? [];
  const { count, text, oldestAt } = sum(statuses, wanted);
  return html`<li><a href=${address(["invocations"], { view: of.view })} class=${count ? of.tone : ""}>
    <span class="number-title"><${Icon} name=${of.icon} />${of.title}</span>
    <span class="number-line"><strong>${text}</strong>${
      points.length >= POINTS_MIN && html`<${Curve} values=${[...curve(points, wanted, minute, minutesSince(points[0].at, minute)), count]} since=${time(points[0].at)} />`}</span>
    <span class="muted">${oldestAt ? html`oldest <${Ago} at=${oldestAt} />` : "now"}</span>
  </a></li>`;
}

/**
 * A sparkline of the last hour, with gaps for missing data.
 * @param {{ values: (number | null)[], since: string }} props
 */
function Curve({ values, since }) {
  const known = values.filter((value) => value !== null);
  const [least, most] = [Math.min(...known), Math.max(...known)];
  const text = `${least === most ? grouped(most) : `${grouped(least)} to ${grouped(most)}`} since ${since}`;
  const path = values.map((value, index) => {
    if (value === null) return "";
    const place = `${index} ${(CURVE_HEIGHT - 2 - (value / Math.max(most, 1)) * (CURVE_HEIGHT - 4)).toFixed(1)}`;
    return (values[index - 1] ?? null) === null ? `M${place}h0` : `L${place}`;
  }).join("");
  return html`<svg class="curve" role="img" aria-label=${text} viewBox=${`0 0 ${values.length - 1} ${CURVE_HEIGHT}`} preserveAspectRatio="none">
    <title>${text}</title><path d=${path} vector-effect="non-scaling-stroke" />
  </svg>`;
}

/** @param {{ count: number }} props */
function IncompleteSagas({ count }) {
  return html`<section aria-labelledby="sagas">
    <h2 id="sagas">Incomplete sagas</h2>
    <p>Compensations failed or were skipped in ${counted(count, "run")} in the last hour. <a href=${address(["invocations"], { saga: "incomplete" })}>Show flagged invocations</a></p>
  </section>`;
}

/** Objects whose invocations wait for each other. @param {{ of: any[] }} props */
function Deadlocks({ of }) {
  return html`<section aria-labelledby="deadlocks">
    <h2 id="deadlocks">Deadlocks</h2>
    <table class="rows" data-rows aria-label="Deadlocks"><tbody>${of.map(({ objects, example, since }) => html`<tr key=${example}>
      <td class="message-cell"><a class="row-link" href=${address(["invocations", example])}>${objects.join(", ")}</a></td>
      <td class="end muted">for <${Took} from=${since} /></td>
    </tr>`)}</tbody></table>
  </section>`;
}

/**
 * Grouped failures, each linking to its list of invocations.
 * @param {{ of: any[], isComplete: boolean, deployments: any[], onDone: () => void }} props
 */
function Failures({ of, isComplete, deployments, onDone }) {
  const isFormer = (/** @type {any} */ group) => group.deployments.length > 0 &&
    !deployments.some(({ id, use }) => group.deployments.includes(id) && use.latest_of.includes(group.service));
  const [group, choose] = useState(/** @type {any} */ (null));
  return html`<section aria-labelledby="failures">
    <h2 id="failures">Failing or paused</h2>
    <table class="rows stacked" data-rows aria-label="Failures">
      <thead><tr><th>Error</th><th class="wide">Handler</th><th class="end">Invocations</th><th class="end wide">Since</th><th class="end"><span class="hidden">Action</span></th></tr></thead>
      <tbody>${of.map((group) => html`<tr key=${`${group.service}/${group.handler}/${group.message}`}>
        <td class="message-cell"><a class="row-link" href=${group.count === 1
          ? address(["invocations", group.example])
          : address(["invocations"], { status: "backing-off,paused", service: group.service, handler: group.handler, error: group.message })}>${group.text}</a>
          ${deployments.length > 0 && isFormer(group) && html` <span class="tag">previous version</span>`}
          <span class="narrow muted">${group.service}/${group.handler}</span></td>
        <td class="wide name-cell">${group.service}<span class="slash">/</span>${group.handler}</td>
        <td class="end number">${grouped(group.count)}${isComplete ? "" : "+"}<span class="narrow"> ${group.count === 1 ? "invocation" : "invocations"}</span>${group.paused > 0 && html` <span class="muted">(${group.paused === group.count ? "" : `${grouped(group.paused)} `}paused)</span>`}</td>
        <td class="end wide muted"><${Ago} at=${group.first_at} /></td>
        <td class="end">${group.count === 1 && isComplete
          ? html`<${Actions} id=${group.example} names=${[group.paused ? "resume" : "retry"]} onDone=${onDone} isSmall=${true} />`
          : may("invocations") && html`<button type="button" class="in-row" onClick=${() => choose(group)}>Resume all</button>`}</td>
      </tr>`)}</tbody>
    </table>
    ${group && html`<${Bulk} verb="resume" onClose=${() => choose(null)}
      filter=${{ status: "backing-off,paused", service: group.service, handler: group.handler, error: group.message }} />`}
  </section>`;
}

/**
 * Each service's in-flight and recently completed invocations, with unhealthy services first.
 * @param {{ of: any[], isComplete: boolean, range: import("../lib/periods.js").Range, history: any, registered?: any[] }} props
 */
function Services({ of, isComplete, range, history, registered }) {
  /** @type {any[]} */
  const handlers = history?.handlers ?? [];
  const isLoaded = Boolean(history && registered);
  const byName = new Map(registered?.map((each) => [each.name, each]));
  const names = [...new Set([...of.map(({ service }) => service), ...handlers.map(({ service }) => service)])].filter(Boolean);
  if (names.length === 0) return history && html`<${Empty} of="recent invocations" title="No recent invocations."><a href="services">Call a handler</a><//>`;
  const rows = names.map((service) => {
    const counts = of.find((each) => each.service === service)?.counts ?? {};
    const ended = totalOfService(isLoaded ? handlers : [], service, byName.get(service));
    const trouble = (counts["backing-off"] ?? 0) + (counts.paused ?? 0) + ended.failed;
    return { service, counts, ended, trouble };
  });
  // Avoid localeCompare, whose collation tables take 20 ms to load.
  rows.sort((one, other) => other.trouble - one.trouble || (one.service < other.service ? -1 : 1));
  return html`<section aria-labelledby="services">
    <h2 id="services">Services</h2>
    <${Long} rows=${rows}>${(/** @type {typeof rows} */ drawn) => html`<table class="rows" data-rows aria-label="Services">
      <thead><tr><th>Service</th><th>In flight</th><th class="end wide">${range.days ? range.title : "Last hour"}</th><th class="end wide">Failed</th><th class="end wide">p95</th></tr></thead>
      <tbody>${drawn.map(({ service, counts, ended }) => {
        const p95 = percentile(ended.durations, 0.95);
        const isOwn = service.startsWith("perdure."); // Built-in services have no page.
        return html`<tr key=${service}>
          <td><a class="row-link" href=${isOwn ? address(["invocations"], { service }) : address(["services", service], { range: range.days ? range.name : "" })}>${service}</a>${isOwn && html` <span class="tag">built in</span>`}</td>
          <td><div class="counts">${Object.entries(counts).map(([status, count]) => {
            const { word, icon, tone } = lookOf(status);
            return html`<a key=${status} class=${`status ${tone}`} href=${address(["invocations"], { service, status })}>
              <${Icon} name=${icon} /><span class="number">${countText(/** @type {number} */ (count), isComplete)}</span> ${word}</a>`;
          })}</div></td>
          <td class="end number wide">${!isLoaded ? "–" : mainHandler(byName.get(service)) ? counted(ended.ended, "run") : grouped(ended.ended)}</td>
          <td class=${`end number wide${ended.failed ? " bad" : " muted"}`}>${percent(ended.failed, ended.ended)}</td>
          <td class="end number wide">${percentileText(p95, ended.measuredUpToMs)}</td>
        </tr>`;
      })}</tbody>
    </table>`}<//>
  </section>`;
}
