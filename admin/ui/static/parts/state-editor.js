// The viewer and editor for an object's state, which shows the changes before saving them.

import { useState } from "../vendor/libraries.js";
import { parseTree, visible } from "../lib/json-text.js";
import { isSame, whole, withoutShape, withShapeOf, withValue } from "../lib/state-edits.js";
import { get, path, send } from "./api.js";
import { Empty } from "./basics.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";
import { Payload } from "./payload.js";
import { may } from "./session.js";

const LOOKS = 8;
const LOOK_MS = 250;

/** @typedef {import("../lib/state-edits.js").Entry} Entry
 * @typedef {import("../lib/state-edits.js").NewState} NewState */

/** @param {{ service: string, scope: string, of: any, onSaved: () => void }} props
 *   `scope` is "" for an unscoped object. `of` is the state from the admin API. */
export function StateEditor({ service, scope, of, onSaved }) {
  // Capture the state when editing starts. Saving against a later version would overwrite changes
  // that the user hasn't seen.
  const [edited, setEdited] = useState(/** @type {{ entry: Entry, of: any } | null} */ (null));
  const edit = (/** @type {Entry} */ entry) => setEdited({ entry, of });
  const [outcome, setOutcome] = useState({ text: "", tone: "" });
  const [former, setFormer] = useState(/** @type {NewState | null} */ (null));

  /** @param {any} of  The state that is replaced. @param {NewState} state @param {boolean} isUndo */
  async function save(of, state, isUndo) {
    setEdited(null);
    setOutcome({ text: "Saving …", tone: "" });
    try {
      await send("POST", path`services/${service}/state`, { object_key: of.key, new_state: state, version: of.version, ...(scope && { scope }) });
      setOutcome(await result(path`perdure/state/${service}/${of.key}` + (scope && path`?scope=${scope}`), of, state));
      setFormer(isUndo ? null : whole(of.entries));
    } catch (error) {
      setOutcome({ text: /** @type {Error} */ (error).message, tone: "bad" });
    }
    onSaved();
  }

  const canEdit = !of.is_partial && may("state");
  return html`<section aria-labelledby="state">
    <header class="section-head">
      <h2 id="state">State</h2>
      <span class=${outcome.tone} role="status">${outcome.text}</span>
      ${former && outcome.tone === "good" && html`<button type="button" class="link" onClick=${() => save(of, former, true)}>Undo</button>`}
      <span class="space"></span>
      ${canEdit && html`<button type="button" onClick=${() => edit({ name: "", size: 0, value: "" })}>Add value</button>`}
    </header>
    ${of.is_partial && html`<p class="muted">Some values are too large to display. Editing is disabled, because saving replaces the entire state.</p>`}
    ${of.entries.length === 0 && html`<${Empty} title="No state." />`}
    <div class="values">${of.entries.map((/** @type {Entry} */ entry) => html`<div key=${entry.name}>
      <${Payload} payload=${entry} title=${entry.name} />
      ${canEdit && html`<button type="button" class="link" aria-label=${`Edit ${entry.name}`} onClick=${() => edit(entry)}>Edit</button>`}
    </div>`)}</div>
    ${edited && html`<${Edit} entry=${edited.entry} entries=${edited.of.entries} onClose=${() => setEdited(null)} onSave=${(/** @type {NewState} */ state) => save(edited.of, state, false)} />`}
  </section>`;
}

/**
 * Polls for the outcome of an edit, because the response doesn't reveal a concurrent write.
 * @param {string} target @param {any} before @param {NewState} state
 */
async function result(target, before, state) {
  for (let look = 0; look < LOOKS; look += 1) {
    const found = await get(target);
    if (isSame(found.entries, state)) return { text: "Saved", tone: "good" };
    if (found.version !== before.version) return { text: "Not saved: the state has changed since you loaded it. Review it and try again.", tone: "bad" };
    await new Promise((resolve) => setTimeout(resolve, LOOK_MS));
  }
  return { text: "Accepted. The change will be applied when the running call finishes.", tone: "muted" };
}

/** @param {{ entry: Entry, entries: Entry[], onClose: () => void, onSave: (state: NewState) => void }} props */
function Edit({ entry, entries, onClose, onSave }) {
  const isNew = !entries.includes(entry);
  const [name, setName] = useState(entry.name);
  const [text, setText] = useState(withoutShape(entry.value ?? ""));
  const [isCompared, compare] = useState(false);
  const isText = isNew || entry.value !== undefined;
  const wasJson = isNew || parseTree(entry.value ?? "") !== null;
  const isBroken = wasJson && parseTree(text) === null;
  const shaped = withShapeOf(entry.value ?? "", text);

  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    if (shaped === null) return;
    if (isCompared) onSave(withValue(entries, name, shaped));
    else compare(true);
  }

  return html`<${Dialog} title=${isNew ? "Add value" : `Edit ${entry.name}`} onClose=${onClose}>
    <form onSubmit=${submit}>
      ${isCompared
        ? html`<div class="comparison"><h3>Current</h3><pre>${isNew ? "" : visible(withoutShape(entry.value ?? ""))}</pre><h3>New</h3><pre>${visible(text)}</pre></div>`
        : html`
          ${isNew && html`<label class="field">Name<input type="text" required autofocus value=${name} onInput=${(/** @type {any} */ event) => setName(event.target.value)} /></label>`}
          ${isText && html`<label class="field">Value<textarea rows="8" spellcheck=${false} autofocus=${!isNew} value=${text}
            onInput=${(/** @type {any} */ event) => setText(event.target.value)}></textarea></label>`}
          ${!isText && html`<p>This value is binary, so you can remove it but not edit it.</p>`}
          ${isBroken && html`<p class="muted">This isn't valid JSON, which most SDKs expect. Strings must be quoted.</p>`}
          ${!isBroken && shaped === null && html`<p class="muted">This edit would lose the value's Python types, such as decimals and dates. Keep its structure, or remove the value and add it again.</p>`}`}
      <div class="dialog-buttons">
        ${!isNew && !isCompared && html`<button type="button" class="danger" onClick=${() => onSave(withValue(entries, entry.name, null))}>Remove</button><span class="space"></span>`}
        <button type="button" onClick=${() => (isCompared ? compare(false) : onClose())}>Cancel</button>
        ${isText && html`<button type="submit" class="main" disabled=${shaped === null}>${isCompared ? "Save" : "Review changes"}</button>`}
      </div>
    </form>
  <//>`;
}
