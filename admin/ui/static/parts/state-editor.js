// The viewer and editor for an object's state, which shows the changes before saving them.

import { useState } from "../vendor/libraries.js";
import { parseTree, visible } from "../lib/json-text.js";
import { valueOf, withoutShape, withShapeOf } from "../lib/state-edits.js";
import { Actions } from "./actions.js";
import { ApiError, get, path, send } from "./api.js";
import { Empty } from "./basics.js";
import { Act, Field, KEEP_OPEN } from "./forms.js";
import { GuardedForm } from "./guarded-form.js";
import { html } from "./html.js";
import { Payload } from "./payload.js";
import { address } from "./place.js";
import { may } from "./session.js";

/** @typedef {import("../lib/state-edits.js").Entry} Entry
 * @typedef {import("../lib/state-edits.js").Value} Value */

/** Builds a request that replaces one value, unless it has changed. @param {string} name @param {Value} from @param {Value} to */
const change = (name, from, to) => ({ values: { [name]: to }, expected: { [name]: from } });

/** @param {{ service: string, scope: string, of: any, onSaved: () => void }} props
 *   `scope` is "" for an unscoped object. `of` is the state from the admin API. */
export function StateEditor({ service, scope, of, onSaved }) {
  // Capture the entry when editing starts. Saving against a later one would overwrite a change
  // that the user hasn't seen.
  const [edited, edit] = useState(/** @type {{ entry?: Entry } | null} */ (null));
  const [saved, setSaved] = useState(/** @type {{ text: string, undo?: object, blocked_invocation?: string, blocked_entry?: number }} */ ({ text: "" }));
  const target = path`perdure/state/${service}/${of.key}` + (scope && path`?scope=${scope}`);

  /** @param {string} text @param {object} [outcome] */
  function finish(text, outcome) {
    setSaved({ text, ...outcome });
    onSaved();
  }

  /** @param {Entry} [entry] */
  function open(entry) {
    setSaved({ text: "" });
    edit({ entry });
  }

  const blocked = saved.blocked_invocation;
  const canEdit = !of.is_partial && may("state");
  return html`<section aria-labelledby="state">
    <header class="section-head">
      <h2 id="state">State</h2>
      <span class="good" role="status">${saved.text}</span>
      ${saved.undo && !blocked && html`<${Act} title="Undo" look="link" method="PATCH" target=${target} body=${saved.undo} onDone=${() => finish("Undone")} />`}
      <span class="space"></span>
      ${canEdit && html`<button type="button" onClick=${() => open()}>Add value</button>`}
    </header>
    ${blocked && html`<div class="actions"><span><a href=${address(["invocations", blocked])}>The running call</a> has recorded the old value, so it must read it again.</span>
      <${Actions} id=${blocked} names=${["interrupt-from"]} from=${saved.blocked_entry} onDone=${() => finish("Saved")} /></div>`}
    ${of.is_partial && html`<p class="muted">Some values are too large to display, so editing is disabled.</p>`}
    ${of.entries.length === 0 && html`<${Empty} title="No state." />`}
    <div class="values">${of.entries.map((/** @type {Entry} */ entry) => html`<div key=${entry.name}>
      <${Payload} payload=${entry} title=${entry.name} />
      ${canEdit && html`<button type="button" class="link" aria-label=${`Edit ${entry.name}`} onClick=${() => open(entry)}>Edit</button>`}
    </div>`)}</div>
    ${edited && html`<${Edit} target=${target} entry=${edited.entry} onClose=${() => edit(null)} onSaved=${(/** @type {object} */ outcome) => finish("Saved", outcome)} />`}
  </section>`;
}

/** @param {{ target: string, entry?: Entry, onClose: () => void, onSaved: (outcome: object) => void }} props  Without `entry`, a value is added. */
function Edit({ target, entry, onClose, onSaved }) {
  const [name, setName] = useState(entry?.name ?? "");
  const [text, setText] = useState(withoutShape(entry?.value ?? ""));
  const [step, setStep] = useState(/** @type {"type" | "save" | "remove"} */ ("type"));
  // The stored entry that the user has been shown. A conflict replaces it with the current one.
  const [shown, show] = useState(entry);
  const current = shown?.name === name ? shown : undefined;
  // Consent is a checkbox, which the Enter key can't tick, and it covers only the value that is shown.
  const [accepted, accept] = useState(/** @type {string | null} */ (null));
  const conflict = JSON.stringify(valueOf(current)) === JSON.stringify(valueOf(entry)) ? "" : JSON.stringify([name, valueOf(current)]);
  const replaced = accepted === conflict ? current : entry;
  const isText = !entry || entry.value !== undefined;
  const isBroken = text !== "" && parseTree(entry?.value ?? "0") !== null && parseTree(text) === null;
  const shaped = withShapeOf(entry?.value ?? "", text);

  /** @param {string} guard */
  async function submit(guard) {
    if (step === "type") {
      setStep("save");
      return KEEP_OPEN;
    }
    const [from, to] = [valueOf(replaced), step === "remove" ? null : shaped];
    try {
      const outcome = await (entry || replaced
        ? send("PATCH", target, change(name, from, to))
        : send("PATCH", `${target}${target.includes("?") ? "&" : "?"}if_absent=true&${guard}`, { values: { [name]: to } }));
      return onSaved({ ...outcome, undo: change(name, to, from) });
    } catch (error) {
      if (error instanceof ApiError && error.status === 409) show((await get(target)).entries.find((/** @type {Entry} */ each) => each.name === name));
      throw error;
    }
  }

  const button = { type: "Review changes", save: "Save", remove: `Remove ${name}` }[step];
  return html`<${GuardedForm} title=${entry ? `Edit ${entry.name}` : "Add value"} button=${button} onSubmit=${submit} onClose=${onClose}
    guards=${{ if_matching: !entry && `Save ${name} anyway` }} look=${step === "remove" ? "danger solid" : "main"} isReady=${step === "remove" || (isText && shaped !== null)}>
    ${step === "type"
      ? html`
        ${!entry && html`<${Field} title="Name" required autofocus value=${name} set=${setName} />`}
        ${isText ? html`<${Field} title="Value" rows=${8} autofocus=${!!entry} value=${text} set=${setText} />` : html`<p>This value is binary, so you can remove it but not edit it.</p>`}
        ${isBroken && html`<p class="muted">This isn't valid JSON, which most SDKs expect. Strings must be quoted.</p>`}
        ${!isBroken && shaped === null && html`<p class="muted">This edit would lose the value's Python types, such as decimals and dates. Keep its structure, or remove the value and add it again.</p>`}`
      : html`<div class="comparison"><h3>Current</h3><pre>${visible(withoutShape(current?.value ?? current?.value_base64 ?? ""))}</pre>
          ${step === "save" && html`<h3>New</h3><pre>${visible(text)}</pre>`}</div>`}
    ${(entry || step !== "type") && html`<p><button type="button" class="link" onClick=${() => setStep(step === "type" ? "remove" : "type")}>${step === "type" ? "Remove this value" : "Back"}</button></p>`}
    ${conflict && step !== "type" && html`<label class="check">
      <input type="checkbox" checked=${accepted === conflict} onChange=${(/** @type {any} */ event) => accept(event.target.checked ? conflict : null)} />${step === "remove" ? "Discard" : "Replace"} the current value of ${name}
    </label>`}
  <//>`;
}
