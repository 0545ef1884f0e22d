// The entry point and router: renders the frame and lazily loads the page for the current URL.

import { render, useEffect, useState } from "./vendor/libraries.js";
import { drawWithData, lateError } from "./parts/api.js";
import { Empty, Heading } from "./parts/basics.js";
import { actOnce } from "./parts/clicks.js";
import { Frame } from "./parts/frame.js";
import { html } from "./parts/html.js";
import { listen } from "./parts/keys.js";
import { place } from "./parts/place.js";
import { setSession } from "./parts/session.js";

/**
 * The route table. Each path prefix has one loader per number of segments that follow it.
 * @type {Record<string, (() => Promise<any>)[]>}
 */
const PAGES = {
  "": [() => import("./pages/overview.js")],
  invocations: [() => import("./pages/invocations.js"), () => import("./pages/invocation.js")],
  file: [() => import("./pages/file.js")],
  compare: [() => import("./pages/invocations.js"), () => import("./pages/compare.js"), () => import("./pages/compare.js")],
  jobs: [() => import("./pages/jobs.js"), () => import("./pages/job.js")],
  objects: [() => import("./pages/objects.js"), () => import("./pages/keys.js"), () => import("./pages/object.js")],
  services: [() => import("./pages/services.js"), () => import("./pages/service.js"), () => import("./pages/service.js")],
  limits: [() => import("./pages/limits.js")],
  schedules: [() => import("./pages/schedules.js"), () => import("./pages/schedule.js")],
  streams: [() => import("./pages/streams.js")],
  "streams/of": [() => import("./pages/streams.js"), () => import("./pages/stream.js")],
  "streams/subscriptions": [() => import("./pages/streams.js"), () => import("./pages/subscription.js")],
  hooks: [() => import("./pages/hooks.js")],
  sources: [() => import("./pages/sources.js")],
  kafka: [() => import("./pages/sources.js")],
  deployments: [() => import("./pages/deployments.js"), () => import("./pages/deployments.js")],
  workers: [() => import("./pages/workers.js")],
  cluster: [() => import("./pages/cluster.js")],
  "cluster/nodes": [() => import("./pages/cluster.js"), () => import("./pages/node.js")],
  "cluster/partitions": [() => import("./pages/cluster.js"), () => import("./pages/partition.js")],
  sql: [() => import("./pages/sql.js")],
  docs: [() => import("./pages/docs.js"), () => import("./pages/docs.js"), () => import("./pages/docs.js")],
  settings: [() => import("./pages/settings.js")],
};

/** @typedef {{ load: () => Promise<any>, parts: string[], Content: any }} Shown */

/**
 * Returns the page loader for a URL's path segments.
 * @param {string[]} parts @returns {(() => Promise<any>) | undefined}
 */
const loaderOf = (parts) => PAGES[parts.slice(0, 2).join("/")]?.[parts.length - 2] ?? PAGES[parts[0]]?.[parts.length - 1];

/** @param {() => Promise<any>} load @param {string[]} parts @returns {Promise<Shown>} */
async function loaded(load, parts) {
  try {
    return { load, parts, Content: (await load()).default };
  } catch (error) {
    return { load, parts, Content: () => html`<${Failed} error=${error} />` };
  }
}

/** @param {{ first: Shown | null }} props  `first` is the page for the initial URL. */
function Page({ first }) {
  const { parts } = place.value;
  const load = loaderOf(parts);
  const [shown, show] = useState(first);
  useEffect(() => {
    if (!load || shown?.load === load) return undefined;
    let isWanted = true;
    loaded(load, parts).then((found) => isWanted && show(found));
    return () => {
      isWanted = false;
    };
  }, [load]);
  if (!load) {
    return html`<${Heading} title="Not found">Page not found<//><${Empty} title="Check the URL, or use the navigation to find what you need."><a href="./">Go to the overview</a><//>`;
  }
  if (!shown) return null;
  // Keep showing the previous page, with its old path, until the next module has loaded.
  if (shown.load === load) shown.parts = parts;
  return html`<${shown.Content} key=${shown.parts.join("/")} parts=${shown.parts} />`;
}

/**
 * Shown if a module fails to load, as it does when the node has been upgraded.
 * @param {{ error: Error }} props
 */
function Failed({ error }) {
  return html`<${Heading} title="Reload">This page could not be loaded<//>
    <${Empty} title="The node may have just been upgraded. Reload to get the new version.">
      <button type="button" onClick=${() => location.reload()}>Reload</button>
      <p class="muted">${error.message}</p>
    <//>`;
}

function LateError() {
  return lateError.value && html`<p class="message bad" role="alert">${lateError.value.message}
    ${" "}<button type="button" class="link" onClick=${() => (lateError.value = null)}>Dismiss</button></p>`;
}

actOnce();
listen();
// Render the frame and the page together, in a single pass if their data arrives in time.
const { parts } = place.value;
const load = loaderOf(parts);
const first = load ? loaded(load, parts) : Promise.resolve(null);
drawWithData(first, (shown, valueOf) => {
  const found = valueOf("perdure/session");
  if (found) setSession(found);
  render(html`<${Frame}><${LateError} /><${Page} first=${shown} /><//>`, document.body);
});
