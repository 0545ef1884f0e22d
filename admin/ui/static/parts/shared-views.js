// Saved filters and SQL queries, which are shared with all users of the cluster.

import { useState } from "../vendor/libraries.js";
import { path, send, useData } from "./api.js";
import { Act, Field } from "./forms.js";
import { GuardedForm } from "./guarded-form.js";
import { html } from "./html.js";

/** @param {{ kind: string, content: string, onTake: (content: string) => void }} props
 *   `kind` is used as a name prefix, because the admin API stores all views in one list. */
export function SharedViews({ kind, content, onTake }) {
  const data = useData("perdure/views", { every: 30_000 });
  const [name, setName] = useState(/** @type {string | null} */ (null));
  const prefix = `${kind}: `;
  const views = (data.value?.views ?? []).filter((/** @type {any} */ view) => view.name.startsWith(prefix));
  const share = (/** @type {string} */ query) => send("PUT", `${path`perdure/views/${prefix + name}`}?${query}`, { content }).then(data.reload);

  return html`<section class="shared" aria-labelledby="shared">
    <h2 id="shared">Shared</h2>
    <ul class="plain">${views.map((/** @type {any} */ view) => html`<li key=${view.name}>
      <button type="button" class="link clip" onClick=${() => onTake(view.content)}>${view.name.slice(prefix.length)}</button>
      <${Act} title="Remove" look="link muted" method="DELETE" target=${path`perdure/views/${view.name}`} onDone=${data.reload}
        question=${`“${view.name.slice(prefix.length)}” will be removed for all users.`} />
    </li>`)}
    <li><button type="button" class="link" onClick=${() => setName("")}>Share current view</button></li></ul>
    ${name !== null && html`<${GuardedForm} title="Share with all users" button="Share" guards=${{ if_absent: `Replace “${name}” for all users` }} onSubmit=${share} onClose=${() => setName(null)}>
      <${Field} title="Name" value=${name} set=${setName} required autofocus />
    <//>`}
  </section>`;
}
