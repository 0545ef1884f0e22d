// Compares a new version with the previous one, and offers a rollback.

import { useState } from "../vendor/libraries.js";
import { changes, percent, percentileText } from "../lib/history.js";
import { counted, someOf } from "../lib/sizes.js";
import { areSiblings } from "../lib/versions.js";
import { useData } from "./api.js";
import { Ago } from "./basics.js";
import { html, lazy } from "./html.js";
import { Icon } from "./icons.js";
import { may } from "./session.js";

const TakeBack = lazy(() => import("./take-back.js"), "TakeBack");
const UNUSED = { latest_of: [], unfinished: 0, failing: 0 };

/** Loads deployments and their usage, oldest first. `all` is null while they are loading. */
export function useDeployments() {
  const data = useData("v3/deployments", { every: 10_000, topics: "registry" });
  const uses = useData("perdure/deployments", { every: 10_000, topics: "registry" });
  const reload = () => {
    data.reload();
    uses.reload();
  };
  if (!data.value || !uses.value) return { all: null, error: data.error ?? uses.error, isComplete: false, reload };
  const useOf = new Map(uses.value.deployments.map((/** @type {any} */ use) => [use.id, use]));
  const all = data.value.deployments.map((/** @type {any} */ each) => ({ ...each, use: useOf.get(each.id) ?? UNUSED }));
  return { all, error: null, isComplete: uses.value.is_complete, reload };
}

/** @param {{ all: any[], handlers: any[], failures: any[], onDone: () => void, isOnlyBad?: boolean }} props
 *   `all`, `handlers` and `failures` are the arguments of `changes` in lib/history.js. */
export function DeployWatch({ all, handlers, failures, onDone, isOnlyBad = false }) {
  const [taken, takeBack] = useState(/** @type {import("../lib/history.js").Change | null} */ (null));
  // A worker started with `--only` has its own deployment, so count all those with its code as one version.
  const withOtherCode = (/** @type {import("../lib/history.js").Change} */ change) => {
    if (!areSiblings(change.deployment, change.former)) return [change];
    const siblings = all.filter((each) => areSiblings(each, change.deployment));
    const rows = handlers.map((row) => (siblings.some(({ id }) => id === row.deployment) ? { ...row, deployment: change.deployment.id } : row));
    const latest = { ...change.deployment, created_at: siblings[0].created_at, use: { ...change.deployment.use, latest_of: change.services } };
    const earlier = all.slice(0, all.indexOf(change.former)).filter((each) => !areSiblings(each, latest));
    return changes([...earlier, latest], rows, failures).filter(({ deployment }) => deployment === latest);
  };
  const found = changes(all, handlers, failures).flatMap(withOtherCode).filter(({ isBad }) => isBad || !isOnlyBad);
  // Rolling back to a version of a program needs a worker that still takes new calls.
  const workers = useData(found.some(({ former }) => former.use.processes?.length) ? "perdure/workers" : null, { every: 5000 }).value?.workers ?? [];
  const canServe = (/** @type {any} */ { id, use }) => !use.processes || workers.some((/** @type {any} */ each) => each.deployment === id && !each.is_draining);
  return html`${found.map((change) => html`<section key=${change.deployment.id + change.services} class=${change.isBad ? "deploy bad-deploy" : "deploy"} aria-label="New version">
      <${Icon} name=${change.isBad ? "failing" : "deployments"} class=${change.isBad ? "bad" : ""} />
      <div>
        <h2>${change.isBad ? "New version is failing" : "New version"}: ${someOf(change.services)}</h2>
        <p><${Side} of=${change.now} />, registered <${Ago} at=${change.deployment.created_at} />. Previous version: <${Side} of=${change.before} />.</p>
      </div>
      ${may("deployments") && canServe(change.former) && html`<button type="button" class=${change.isBad ? "main" : ""} onClick=${() => takeBack(change)}>Roll back</button>`}
    </section>`)}
    ${taken && html`<${TakeBack} of=${taken} onClose=${() => takeBack(null)} onDone=${onDone} />`}`;
}

/** @param {{ of: import("../lib/history.js").Side }} props */
function Side({ of: { ended, failed, failing, p95, measuredUpToMs } }) {
  if (ended + failing === 0) return "no completed calls in the last hour";
  return `${percent(failed + failing, ended + failing)} of ${counted(ended + failing, "call")} ${failing === 0 ? "failed" : failed === 0 ? "failing" : "failed or failing"}${p95 === null ? "" : `, p95 ${percentileText(p95, measuredUpToMs)}`}`;
}
