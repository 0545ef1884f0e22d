// The form for creating or editing a schedule, with a live preview of upcoming runs.

import { useEffect, useState } from "../vendor/libraries.js";
import { parseTree, partOf } from "../lib/json-text.js";
import { bodyOf, draftOf, OVERLAPS, PLANS, shownZone } from "../lib/schedules.js";
import { moment } from "../lib/times.js";
import { path, request, sendText } from "./api.js";
import { Field } from "./forms.js";
import { GuardedForm } from "./guarded-form.js";
import { html } from "./html.js";

const WAIT_MS = 250;
const SHOWN = 10;
const EXAMPLES = new Map([["cron", "0 2 * * *"], ["every", "15m"], ["at", "2027-01-01T09:00:00Z"]]);

/** @typedef {{ next: string[], zone: string, error: string }} Preview  `zone` is stored here because the field may hold a partly typed name. */

/** @param {{ name?: string, definition?: any, isFromCode?: boolean, onClose: () => void, onDone: (name: string) => void }} props  `name` is set when editing an existing schedule. */
export function ScheduleForm({ name: known = "", definition, isFromCode = false, onClose, onDone }) {
  const [name, setName] = useState(known);
  const [draft, setDraft] = useState(draftOf(definition, ""));
  const [preview, setPreview] = useState(/** @type {Preview} */ ({ next: [], zone: "UTC", error: "" }));
  const set = (/** @type {string} */ field) => (/** @type {string} */ value) => setDraft((former) => ({ ...former, [field]: value }));
  const [isLoaded, setLoaded] = useState(!known);
  useEffect(() => {
    if (!known) return;
    request("GET", path`perdure/schedules/${known}`).then((response) => response.text()).then((text) => {
      set("input")(partOf(text, "definition", "input"));
      setLoaded(true);
    });
  }, []);
  const isBroken = draft.input.trim() !== "" && parseTree(draft.input) === null;
  useEffect(() => {
    const abort = new AbortController();
    const timer = setTimeout(() => {
      const body = bodyOf({ ...draft, input: "", call: draft.call || "Service/handler" }, definition);
      sendText("POST", `perdure/schedule-preview?count=${SHOWN}`, body, abort.signal).then(
        ({ next }) => setPreview({ next, zone: shownZone(draft.zone), error: "" }),
        (problem) => abort.signal.aborted || setPreview({ next: [], zone: "UTC", error: problem.message }),
      );
    }, WAIT_MS);
    return () => {
      clearTimeout(timer);
      abort.abort();
    };
  }, [draft.plan, draft.when, draft.zone]);

  /** @param {string} query */
  async function save(query) {
    if (!isLoaded) throw new Error("The current input hasn't loaded yet. Try again.");
    if (isBroken) throw new Error("The input isn't valid JSON. Strings must be quoted.");
    await sendText("PUT", `${path`perdure/schedules/${name}`}?${query}`, bodyOf(draft, definition));
    onDone(name);
  }

  const guards = { if_absent: !known && `Replace the existing schedule ${name}` };
  return html`<${GuardedForm} guards=${guards} title=${known ? `Edit ${known}` : "New schedule"} button=${known ? "Save" : "Create"} onSubmit=${save} onClose=${onClose}>
    ${!known && html`<${Field} title="Name" value=${name} set=${setName} required autofocus placeholder="nightly-report" />`}
    <${Field} title="Target" value=${draft.call} set=${set("call")} required placeholder="Service/handler" />
    <${Field} title="Input (JSON)" disabled=${!isLoaded} value=${draft.input} set=${set("input")} rows=${3} />
    <div class="options">
      <${Field} title="Timing" value=${draft.plan} set=${(/** @type {string} */ plan) => setDraft({ ...draft, plan, when: EXAMPLES.get(plan) ?? "" })} options=${PLANS} />
      <${Field} title="Time zone" value=${draft.zone} set=${set("zone")} />
    </div>
    <${Field} title="Times (one per line)" value=${draft.when} set=${set("when")} rows=${2} required />
    <${Field} title="Overlap policy" value=${draft.overlap} set=${set("overlap")} options=${OVERLAPS} />
    <div class="next-runs" role="status">${preview.error
      ? html`<p class="bad">${preview.error}</p>`
      : html`<h3>Next runs (${preview.zone})</h3><ol>${preview.next.map((at) => html`<li class="number">${moment(Date.parse(at), preview.zone).slice(0, -3)}</li>`)}</ol>`}</div>
    ${isFromCode && html`<label class="check"><input type="checkbox" required />Override the code: deploys will no longer change or remove ${known}</label>`}
  <//>`;
}
