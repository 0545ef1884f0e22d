// Shows what an inspection by replay has found: stacks with source code, and the arguments of steps and calls.

import { argumentText, shortLocation } from "../lib/inspection.js";
import { visible } from "../lib/json-text.js";
import { grouped } from "../lib/sizes.js";
import { Copy, Name, Trouble } from "./basics.js";
import { isDecoding } from "./decoder.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { Advice } from "./inspector.js";
import { Payload } from "./payload.js";
import { address } from "./place.js";
import { session } from "./session.js";

const TRANSIENT = new Set(["busy", "no-worker", "worker-unresponsive", "timed-out"]);
// The report lists only the first few mismatches. The rest are marked in the steps table.
const SUSPECTS_MAX = 3;

/** @typedef {import("../lib/inspection.js").Command} Command
 * @typedef {import("../lib/inspection.js").CodeLocation} CodeLocation
 * @typedef {import("./inspector.js").Inspector} Inspector */

/** The warnings, and where each task waits or has failed. @param {{ inspector: Inspector }} props */
export function Report({ inspector }) {
  const { results, findings, isStale, isBusy } = inspector;
  const { worker, encoded_report: encoded } = results[results.length - 1]?.response ?? {};
  const warnings = new Set([...results.flatMap(({ response }) => response.warnings ?? []), ...(findings?.warnings ?? [])]);
  const suspects = findings ? [...findings.unrecorded, ...findings.commands.values()].filter(({ index, has_changed }) => index === null || has_changed) : [];
  return html`
    <${Problem} inspector=${inspector} />
    ${isStale && html`<${Note}>The invocation has moved on since this report. <button type="button" class="link" disabled=${isBusy} onClick=${() => inspector.inspect()}>Refresh</button><//>`}
    ${[...warnings].map((warning) => html`<${Note}><${Advice} text=${visible(warning)} /><//>`)}
    ${suspects.slice(0, SUSPECTS_MAX).map((command) => html`<p class="call-line"><${Mark} of=${command} /><${Call} of=${command} isNamed=${true} /></p>`)}
    ${findings?.stacks.map((stack) => html`<${Stack} of=${stack} />`)}
    ${findings && html`<p class="muted" role="status">
      ${findings.commands.size > 0 && "The steps below show the arguments that the replay has recomputed."}
      ${worker && ` Replayed on ${worker.machine ?? `deployment ${worker.deployment}`}${worker.version ? `, version ${worker.version}` : ""}.`}
      ${findings.definition && html` It ran the previous definition <code>${visible(findings.definition)}</code>.`}
      ${encoded && html` <button type="button" class="link" onClick=${() => (isDecoding.value = false)}>Hide decoded values</button>`}
    </p>`}`;
}

/** @param {{ children: import("./basics.js").Children }} props */
const Note = ({ children }) => html`<div class="caution" role="status"><${Icon} name="failing" /><p>${children}</p></div>`;

/**
 * Explains why the latest inspection produced no readable report, and what to do about it.
 * @param {{ inspector: Inspector }} props
 */
function Problem({ inspector }) {
  const { error, unavailable, isEncrypted, index } = inspector;
  if (error) return html`<${Trouble} error=${error} />`;
  if (unavailable) {
    return html`<${Note}><strong><${Advice} text=${visible(unavailable.message)} /></strong> <${Advice} text=${visible(unavailable.next_step ?? "")} />
      ${TRANSIENT.has(unavailable.code) && html` <button type="button" class="link" onClick=${() => inspector.inspect(index)}>Try again</button>`}<//>`;
  }
  if (!isEncrypted) return null;
  if (!session.value?.decoder_url) {
    return html`<${Note}><strong>The report is encrypted.</strong> To read it here, <a href=${`${address(["docs", "ui"])}#encrypted-values`}>set up a decoder</a> with${" "}
      <code>ui.decoder-url</code>. You can also use <code>perdure debug</code>, which has your program's codec.<//>`;
  }
  return html`<p>The report is encrypted. <button type="button" class="in-row" disabled=${isDecoding.value} onClick=${() => (isDecoding.value = true)}>Decode</button></p>`;
}

/** A stack, in the order of a Python traceback. The innermost frame's source is open. @param {{ of: import("../lib/inspection.js").Stack }} props */
function Stack({ of: { kind, title, frames, task_count: taskCount = 1 } }) {
  const isFailed = kind === "failed";
  return html`<section class=${`stack ${kind}`}>
    <h3><${Icon} name=${isFailed ? "failing" : "hourglass"} />
      <span class="stack-title">${visible(title)}${taskCount > 1 && html` <span class="tag">${grouped(taskCount)} tasks</span>`}</span></h3>
    ${frames.map((frame, position) => html`<${Frame} of=${frame} isOpen=${position === frames.length - 1} />`)}
  </section>`;
}

/**
 * A stack frame with the surrounding source code.
 * @param {{ of: CodeLocation, isOpen: boolean }} props
 */
function Frame({ of: { file, line, function: name, source = [] }, isOpen }) {
  const where = html`<code class="frame-place">${visible(file)}:${line}</code> in <code class="frame-place">${visible(name)}</code>`;
  if (source.length === 0) return html`<p class="frame muted">${where} (source not available)</p>`;
  return html`<details class="frame" open=${isOpen}>
    <summary>${where} <code class="frame-line">${visible(source.find(({ number }) => number === line)?.text.trim() ?? "")}</code></summary>
    <div class="source">${source.map(({ number, text }) => html`<div aria-current=${number === line ? "true" : undefined}>
      <span class="line-number">${number}</span><code>${visible(text)}</code>
    </div>`)}</div>
  </details>`;
}

/** Marks a call that differs from the journal. @param {{ of: Command }} props */
function Mark({ of }) {
  if (of.index === null) return html`<span class="tag bad">not in the journal</span>`;
  return of.has_changed && html`<span class="tag bad">arguments changed</span>`;
}

/** A call's arguments and location, on one line. @param {{ of: Command, isNamed?: boolean }} props */
const Call = ({ of, isNamed }) => html`<code class="call-arguments">${isNamed && visible(of.name)}(${visible(argumentText(of))})</code>${
  of.location && html`<code class="call-place" title=${of.location.file}>${visible(shortLocation(of.location))}</code>`}`;

/** The second line of a step's row. @param {{ command: Command, isFolded?: boolean }} props */
export const CallRow = ({ command, isFolded }) => html`<tr class="call-row"><td colspan="4"><p class="call-line">
  ${isFolded && html`<span class="muted">first:</span>`}<${Mark} of=${command} /><${Call} of=${command} />
</p></td></tr>`;

/** Rows for the calls that the replay has made, but that the journal doesn't contain.
 * @param {{ commands: Command[], open: string, onToggle: (row: string) => void }} props */
export function UnrecordedRows({ commands, open, onToggle }) {
  return html`<tbody>${commands.map((command, position) => {
    const row = `new-${position}`;
    return html`<tr class=${open === row ? "open" : ""}>
        <td class="step-name"><button type="button" class="row-button" aria-expanded=${open === row} onClick=${() => onToggle(row)}>
          <${Icon} name=${command.kind} class="bad" /><span class="step-text">${command.kind !== "step" && html`<span class="muted">${command.kind} </span>`}<${Name} of=${visible(command.name)} /></span>
        </button></td>
        <td class="bars"></td><td></td><td></td>
      </tr>
      ${open === row ? html`<tr class="detail"><td colspan="4"><div class="step-detail"><${Arguments} of=${command} /></div></td></tr>` : html`<${CallRow} command=${command} />`}`;
  })}</tbody>`;
}

/** The part of a step's detail that comes from a replay, or the button that requests it.
 * @param {{ index: number, inspector: Inspector }} props */
export function StepCode({ index, inspector }) {
  const { findings, obstacle, isBusy } = inspector;
  const command = findings?.commands.get(index);
  if (command) return html`<${Arguments} of=${command}><${WholeOffer} of=${command} index=${index} inspector=${inspector} /><//>`;
  if (findings?.covers(index)) return html`<p class="muted">The replay reported no arguments for this step.</p>`;
  if (obstacle) return html`<p class="muted">Arguments are recomputed by a replay. <${Advice} text=${obstacle} /></p>`;
  if (inspector.isEncrypted) return html`<${Problem} inspector=${inspector} />`;
  return html`<p class="offer">
      <button type="button" class="in-row" disabled=${isBusy} onClick=${() => inspector.inspect(index)}>${isBusy ? "Replaying …" : "Show arguments and source"}</button>
      <span class="muted">Replays the handler on a worker. The request is audited.</span>
    </p>
    ${inspector.index === index && html`<${Problem} inspector=${inspector} />`}`;
}

/** The button that loads a step's untruncated arguments. @param {{ of: Command, index: number, inspector: Inspector }} props */
function WholeOffer({ of, index, inspector }) {
  const { results, isBusy, isEncrypted } = inspector;
  if (of.arguments.every(({ json }) => json)) return null;
  const { from, isWhole } = results[results.length - 1];
  if (isWhole && from === index && !isEncrypted) {
    return html`<${Note}>These arguments are too large to show in full. Use <code>perdure debug</code> instead.<//>`;
  }
  return html`<p class="offer"><button type="button" class="in-row" disabled=${isBusy} onClick=${() => inspector.inspect(index, true)}>${isBusy ? "Replaying …" : "Show in full"}</button></p>
    ${inspector.index === index && html`<${Problem} inspector=${inspector} />`}`;
}

/** @param {{ of: Command, children?: import("./basics.js").Children }} props */
function Arguments({ of, children }) {
  const brief = of.arguments.filter(({ json }) => !json);
  return html`<section class="payload">
      <header><h3>Arguments</h3><span class="muted">recomputed by a replay</span></header>
      ${of.arguments.length === 0 && html`<p class="muted">none</p>`}
      ${brief.length > 0 && html`<dl class="tree arguments">${brief.map(({ name, value }) => html`<div>
        <dt>${visible(name)}</dt><dd>${visible(value)}<${Copy} text=${value} what=${name} /></dd>
      </div>`)}</dl>`}
    </section>
    ${of.arguments.map(({ name, json }) => json && html`<${Payload} title=${visible(name)} payload=${{ value: json, size: new Blob([json]).size }} isPlain=${true} />`)}
    ${children}
    ${of.index === null && html`<${Note}>The replay made this call, but the journal doesn't contain it. If the journal has another step in its place, the code has changed or isn't deterministic.<//>`}
    ${of.has_changed && html`<${Note}>These arguments differ from those of the original call: the code has changed or isn't deterministic.<//>`}
    ${of.location && html`<${Frame} of=${of.location} isOpen=${true} />`}`;
}
