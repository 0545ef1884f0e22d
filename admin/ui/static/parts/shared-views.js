// Saved filters and SQL queries, which are shared with all users of the cluster.

import { useState } from "../vendor/libraries.js";
import { path, send, useData } from "./api.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";

/** @param {{ kind: string, content: string, onTake: (content: string) => void }} props
 *   `kind` is used as a name prefix, because the admin API stores all views in one list. */
export function SharedViews({ kind, content, onTake }) {
  const data = useData("perdure/views", { every: 30_000 });
  const [name, setName] = useState(/** @type {string | null} */ (null));
  const [error, setError] = useState("");
  const prefix = `${kind}: `;
  const views = (data.value?.views ?? []).filter((/** @type {any} */ view) => view.name.startsWith(prefix));

  /** @param {Promise<unknown>} request */
  async function change(request) {
    try {
      await request;
      setName(null);
      data.reload();
    } catch (problem) {
      setError(/** @type {Error} */ (problem).message);
    }
  }

  return html`<section class="shared" aria-labelledby="shared">
    <h2 id="shared">Shared</h2>
    <ul class="plain">${views.map((/** @type {any} */ view) => html`<li key=${view.name}>
      <button type="button" class="link clip" onClick=${() => onTake(view.content)}>${view.name.slice(prefix.length)}</button>
      <button type="button" class="link muted" aria-label=${`Remove ${view.name.slice(prefix.length)}`}
        onClick=${() => change(send("DELETE", path`perdure/views/${view.name}`))}>Remove</button>
    </li>`)}
    <li><button type="button" class="link" onClick=${() => setName("")}>Share current view</button></li></ul>
    ${name !== null && html`<${Dialog} title="Share with all users" onClose=${() => setName(null)}>
      <form onSubmit=${(/** @type {Event} */ event) => {
        event.preventDefault();
        change(send("PUT", path`perdure/views/${prefix + name}`, { content }));
      }}>
        <label class="field">Name<input type="text" required autofocus value=${name} onInput=${(/** @type {any} */ event) => setName(event.target.value)} /></label>
        ${error && html`<p class="message bad" role="alert">${error}</p>`}
        <div class="dialog-buttons"><button type="button" onClick=${() => setName(null)}>Cancel</button><button type="submit" class="main">Share</button></div>
      </form>
    <//>`}
  </section>`;
}
