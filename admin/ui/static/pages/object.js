// The page for an object or workflow: its lock holder, state, queue, promises and invocations.

import { bytes, counted } from "../lib/sizes.js";
import { ApiError, path, useData } from "../parts/api.js";
import { Empty, Heading, Missing, Took } from "../parts/basics.js";
import { html } from "../parts/html.js";
import { InvocationTable } from "../parts/invocation-table.js";
import { Payload } from "../parts/payload.js";
import { address, place } from "../parts/place.js";
import { promise, useResolve } from "../parts/resolve.js";
import { StateEditor } from "../parts/state-editor.js";

/** @param {{ parts: string[] }} props */
export default function ObjectPage({ parts }) {
  const [, service, key] = parts;
  const topics = `service:${service}`;
  const scope = place.value.query.get("scope") ?? "";
  const within = scope && path`?scope=${scope}`;
  const state = useData(path`perdure/state/${service}/${key}` + within, { topics });
  const data = useData(path`perdure/objects/${service}/${key}` + within, { topics });
  const found = data.value;
  const [resolveButton, resolveDialog] = useResolve(data.reload);
  const isHidden = state.error instanceof ApiError && state.error.status === 403;
  if (!(state.value || isHidden) || !found) {
    return html`<${Heading} title=${key}>${key}<//><${Missing} data=${state.value || isHidden ? data : state} what="the object" />`;
  }
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="objects">Objects</a> / <a href=${address(["objects", service])}>${service}</a>${scope && html`<span>in scope <a href=${address(["objects", service], { scope })}>${scope}</a></span>`}</p>
      <${Heading} title=${`${service}/${key}`}>${key || "“”"} <span class="count"><${Lock} of=${found} /></span><//>
    </header>
    ${found.queue.length > 0 && html`<section aria-labelledby="queue">
      <h2 id="queue">Queue</h2>
      <${InvocationTable} rows=${found.queue} label="Queue" />
    </section>`}
    ${state.value
      ? html`<${StateEditor} key=${`${service}/${key}${within}`} service=${service} scope=${scope} of=${state.value} onSaved=${state.reload} />`
      : html`<section aria-labelledby="state"><h2 id="state">State</h2>
          <p class="muted">${counted(found.state_count, "value")}, ${bytes(found.state_size)}. You don't have permission to view the values.</p></section>`}
    ${found.promises.length > 0 && html`<section aria-labelledby="promises">
      <h2 id="promises">Promises</h2>
      <div class="values">${found.promises.map((/** @type {any} */ each) => html`<div key=${each.name}>
        ${each.payload
          ? html`<${Payload} payload=${each.payload} title=${each.name} />`
          : html`<h3>${each.name}</h3><p class=${each.failure ? "bad" : "muted"}>${each.failure?.message ?? each.status}</p>`}
        ${each.status === "pending" && resolveButton({ target: promise(service, key, each.name, scope), what: `promise ${each.name}` })}
      </div>`)}</div>
    </section>`}
    ${resolveDialog}
    <section aria-labelledby="newest">
      <h2 id="newest">Invocations</h2>
      ${found.invocations.length
        ? html`<${InvocationTable} rows=${found.invocations} label="Invocations" />`
        : html`<${Empty} title="No invocations retained." />`}
    </section>
  `;
}

/** @param {{ of: any }} props */
function Lock({ of }) {
  if (!of.holder) {
    const active = of.invocations.find((/** @type {any} */ each) => each.status !== "completed");
    return active ? html`<a href=${address(["invocations", active.id])}>${active.handler}</a> is running` : "is unlocked";
  }
  const holder = of.invocations.find((/** @type {any} */ each) => each.id === of.holder);
  return html`is locked by <a href=${address(["invocations", of.holder])}>${holder?.handler ?? "an invocation"}</a> for <${Took} from=${of.held_since} />${of.waiting > 0 && `, ${counted(of.waiting, "waiting", "waiting")}`}`;
}
