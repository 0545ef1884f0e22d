// Displays and edits a handler's debouncing and batching settings.

import { useState } from "../vendor/libraries.js";
import { counted } from "../lib/sizes.js";
import { readable } from "../lib/times.js";
import { path, send, useData } from "./api.js";
import { Field, FormDialog } from "./forms.js";
import { html } from "./html.js";
import { may } from "./session.js";

const KINDS = { off: "Off (run every call)", last: "Debounce (last call only)", batch: "Batch (all calls as an array)" };
const OVERLAP = { allow: "Start anyway", wait: "Wait for it to finish" };

/**
 * An entry in the details of a plain service's handler.
 * @param {{ service: string, handler: string }} props
 */
export function Gathering({ service, handler }) {
  const data = useData("perdure/gatherings");
  const [isOpen, open] = useState(false);
  if (!data.value) return null;
  const found = data.value.gatherings.find((/** @type {any} */ each) => each.service === service && each.handler === handler) ?? {};
  return html`<div><dt>Debouncing and batching</dt><dd>${describe(found)}
    ${found.problem && html`<p class="bad">${found.problem}</p>`}
    ${may("deployments") && html` <button type="button" class="in-row" onClick=${() => open(true)}>Edit</button>`}
    ${isOpen && html`<${GatheringForm} of=${found} target=${path`perdure/gatherings/${service}/${handler}`} onClose=${() => open(false)} onDone=${data.reload} />`}
  </dd></div>`;
}

/** @param {any} of  The settings from the admin API, or an empty object. @returns {string} */
function describe(of) {
  const common = of.by ? `, grouped by ${of.by}` : "";
  const order = of.overlap === false ? ", but not before the previous run has finished" : "";
  if (of.quiet) return `Debounce${common}: run ${readable(of.quiet)} after the last call, at most ${readable(of.at_most)} after the first${order}`;
  if (order) return `Debounce${common}: run as soon as the previous run has finished`;
  if (of.within) return `Batch up to ${counted(of.count, "call")}${common}: run ${readable(of.within)} after the first call`;
  return KINDS.off;
}

/** @param {{ of: any, target: string, onClose: () => void, onDone: () => void }} props */
function GatheringForm({ of, target, onClose, onDone }) {
  const [kind, setKind] = useState(of.quiet || of.overlap === false ? KINDS.last : of.within ? KINDS.batch : KINDS.off);
  const [quiet, setQuiet] = useState(of.quiet ?? (of.overlap === false ? "" : "5s"));
  const [overlap, setOverlap] = useState(of.overlap === false ? OVERLAP.wait : OVERLAP.allow);
  const [atMost, setAtMost] = useState((of.quiet && of.at_most) ?? "1m");
  const [within, setWithin] = useState(of.within ?? "2s");
  const [count, setCount] = useState(String(of.count ?? 100));
  const [by, setBy] = useState(of.by ?? "");
  const settings = {
    [KINDS.off]: { off: true },
    [KINDS.last]: { quiet, by, at_most: quiet && atMost, overlap: overlap === OVERLAP.allow },
    [KINDS.batch]: { within, by, count: Number(count), lists: of.lists ?? false },
  }[kind];
  return html`<${FormDialog} title="Debouncing and batching" button="Save" onSubmit=${() => send("PUT", target, settings).then(onDone)} onClose=${onClose}>
    <${Field} title="Mode" value=${kind} set=${setKind} options=${Object.values(KINDS)} />
    ${kind === KINDS.last && html`<${Field} title="Quiet period" value=${quiet} set=${setQuiet} required=${overlap === OVERLAP.allow} />
      <${Field} title="Maximum delay" value=${atMost} set=${setAtMost} disabled=${!quiet} required />
      <${Field} title="If the previous run is unfinished" value=${overlap} set=${setOverlap} options=${Object.values(OVERLAP)} />`}
    ${kind === KINDS.batch && html`<${Field} title="Batch window" value=${within} set=${setWithin} required />
      <${Field} title="Maximum batch size" type="number" min="2" max="1000" value=${count} set=${setCount} required />`}
    ${kind !== KINDS.off && html`<${Field} title="Group by" value=${by} set=${setBy} placeholder="all calls, or {input:/customer/id}" />`}
  <//>`;
}
