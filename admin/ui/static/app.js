// Starts the pages: shows the frame, and loads the page that the address names.

import { render, useEffect, useState } from "./vendor/libraries.js";
import { drawWithData } from "./parts/api.js";
import { Empty, Heading } from "./parts/basics.js";
import { Frame } from "./parts/frame.js";
import { html } from "./parts/html.js";
import { listen } from "./parts/keys.js";
import { place } from "./parts/place.js";
import { session } from "./parts/session.js";

/** Pages by the beginning of the address, and by how many parts follow.
 * @type {Record<string, (() => Promise<any>)[]>} */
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

/** What loads the page of an address. @param {string[]} parts @returns {(() => Promise<any>) | undefined} */
const loaderOf = (parts) => PAGES[parts.slice(0, 2).join("/")]?.[parts.length - 2] ?? PAGES[parts[0]]?.[parts.length - 1];

/** @param {() => Promise<any>} load @param {string[]} parts @returns {Promise<Shown>} */
async function loaded(load, parts) {
  try {
    return { load, parts, Content: (await load()).default };
  } catch (error) {
    return { load, parts, Content: () => html`<${Failed} error=${error} />` };
  }
}

/** @param {{ first: Shown | null }} props  `first`: what the address named when the pages started. */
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
  // The former page stays, with its own parts, until the module of the next one is there.
  if (shown.load === load) shown.parts = parts;
  return html`<${shown.Content} key=${shown.parts.join("/")} parts=${shown.parts} />`;
}

/** After an upgrade, a node refuses modules of the former release. @param {{ error: Error }} props */
function Failed({ error }) {
  return html`<${Heading} title="Reload">This page could not be loaded<//>
    <${Empty} title="The node may have just been upgraded. Reload to get the new version.">
      <button type="button" onClick=${() => location.reload()}>Reload</button>
      <p class="muted">${error.message}</p>
    <//>`;
}

listen();
// Frame and page are drawn together, and only once if their data is there.
const { parts } = place.value;
const load = loaderOf(parts);
const first = load ? loaded(load, parts) : Promise.resolve(null);
drawWithData(first, (shown, valueOf) => {
  session.value = valueOf("perdure/session");
  render(html`<${Frame}><${Page} first=${shown} /><//>`, document.body);
});
