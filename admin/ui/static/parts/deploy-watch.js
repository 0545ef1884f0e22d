// Shows the server's comparison of a new version with the last good one, and offers a rollback.

import { useState } from "../vendor/libraries.js";
import { percent } from "../lib/history.js";
import { counted, someOf } from "../lib/sizes.js";
import { useData } from "./api.js";
import { html, lazy } from "./html.js";
import { Icon } from "./icons.js";
import { may } from "./session.js";

const Rollback = lazy(() => import("./rollback.js"), "Rollback");
const HANDLERS_SHOWN = 5;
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

/** Loads the server's verdicts on the current versions. */
export const useRollouts = () => useData("perdure/rollouts", { every: 3000, topics: "registry" });

/** @param {{ of: any[], onDone: () => void }} props  `of` holds the rollouts to show. */
export function DeployWatch({ of, onDone }) {
  // The dialog outlasts its banner, which disappears as soon as the rollback takes effect.
  const [chosen, choose] = useState(/** @type {any} */ (null));
  return html`${of.map((rollout) => html`<${Rollout} key=${rollout.deployment} of=${rollout} onRollBack=${() => choose(rollout)} />`)}
    ${chosen && html`<${Rollback} of=${chosen} onClose=${() => choose(null)} onDone=${onDone} />`}`;
}

/** @param {{ of: any, onRollBack: () => void }} props */
function Rollout({ of: { program, version, services, previous, now, before, failing }, onRollBack }) {
  const isBad = failing.length > 0;
  return html`<section class=${isBad ? "deploy bad-deploy" : "deploy"} aria-label="New version">
    <${Icon} name=${isBad ? "failing" : "deployments"} class=${isBad ? "bad" : ""} />
    <div>
      <h2>${isBad ? `New version is failing: ${someOf(failing.map((/** @type {any} */ { handler }) => handler))}` : `New version: ${someOf(services)}`}</h2>
      ${isBad
        ? failing.slice(0, HANDLERS_SHOWN).map((/** @type {any} */ each) => html`<p key=${each.handler}>${each.handler}: ${rate(each.now)}. Before: ${rate(each.before)}.</p>`)
        : html`<p>${program ? `Version ${version}` : "This deployment"}: ${rate(now)}. Before: ${rate(before)}.</p>`}
    </div>
    ${may("deployments") && previous && html`<button type="button" class=${isBad ? "main" : ""} onClick=${onRollBack}>Roll back</button>`}
  </section>`;
}

/** Calls that keep retrying count as failed. @param {{ troubled: number, calls: number } | null} tally */
const rate = (tally) => (tally?.calls ? `${percent(tally.troubled, tally.calls)} of ${counted(tally.calls, "call")} failed` : "no calls");
