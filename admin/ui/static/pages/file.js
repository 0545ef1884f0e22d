// The viewer for an exported invocation, which may come from another cluster.

import { useState } from "../vendor/libraries.js";
import { readSaved } from "../lib/saved.js";
import { At, Heading, Id, Status, Target } from "../parts/basics.js";
import { html } from "../parts/html.js";
import { change } from "../parts/place.js";
import { Steps } from "../parts/steps.js";
import { Verdict } from "./invocation.js";

export default function SavedInvocation() {
  const [found, show] = useState(/** @type {any} */ (null));
  const [error, setError] = useState("");

  /** @param {File | undefined} file */
  async function open(file) {
    if (!file) return;
    setError("");
    try {
      const saved = readSaved(await file.text());
      change({ step: "" }, { replace: true });
      show(saved);
    } catch (problem) {
      setError(/** @type {Error} */ (problem).message);
    }
  }

  return html`
    ${found
      ? html`<header class="subject">
          <p class="subject-line"><${Status} of=${found} /><${Target} of=${found} link=${false} /></p>
          <${Heading} title=${`${found.target} – exported`}><${Verdict} of=${found} /><//>
          <p class="muted">Created at <${At} at=${found.created_at} />, exported at <${At} at=${found.saved_at} />. <${Id} id=${found.id} /></p>
        </header>
        <${Steps} key=${found.id + found.saved_at} invocation=${found} times=${found.times} />`
      : html`<${Heading} title="Exported invocation">Open an exported invocation<//>`}
    <label class="drop" onDragOver=${(/** @type {Event} */ event) => event.preventDefault()}
      onDrop=${(/** @type {DragEvent} */ event) => {
        event.preventDefault();
        open(event.dataTransfer?.files[0]);
      }}>
      <span>${found ? "Open another file" : "Choose a file exported from an invocation's page, on this or any other cluster. The file stays in your browser."}</span>
      <input type="file" accept=".json,application/json" onChange=${(/** @type {any} */ event) => open(event.target.files[0])} />
    </label>
    ${error && html`<p class="message bad" role="alert">${error}</p>`}
  `;
}
