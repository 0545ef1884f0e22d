// Requests inspections by replay. They run handler code and are audited, so only a click starts one.

import { useEffect, useMemo, useState } from "../vendor/libraries.js";
import { combine, debugCommand, journalLength, parseReport, progressOf } from "../lib/inspection.js";
import { path, send } from "./api.js";
import { Copy } from "./basics.js";
import { decode, isDecoding } from "./decoder.js";
import { html, lazy } from "./html.js";
import { Icon } from "./icons.js";
import { session } from "./session.js";

const load = () => import("./inspection.js");
const Report = lazy(load, "Report");
export const StepCode = lazy(load, "StepCode");
export const CallRow = lazy(load, "CallRow");
export const UnrecordedRows = lazy(load, "UnrecordedRows");
const NO_PERMISSION = "Inspecting requires the `inspect` permission, which you don't have. Ask an administrator for it.";
const PAGE = 200; // as many journal entries as the page shows at first

/** @typedef {{ from: number, to: number, progress: string, isWhole: boolean, response: any, decoded?: import("../lib/inspection.js").Report }} Result
 *   A response with a report, which may be encrypted. `progress` is the invocation's progress at the time of the request.
 * @typedef {{ results: Result[], isBusy: boolean, error: Error | null, unavailable: any, index?: number }} State
 *   `index` is the step for which the latest request was made, if any.
 * @typedef {ReturnType<typeof useInspector>} Inspector */

/** Manages the inspection state for one run of an invocation. @param {any} invocation */
export function useInspector(invocation) {
  const [state, setState] = useState(/** @type {State} */ ({ results: [], isBusy: false, error: null, unavailable: null }));
  const update = (/** @type {Partial<State>} */ changes) => setState((former) => ({ ...former, ...changes }));
  const { results } = state;
  const isDecoded = isDecoding.value && Boolean(session.value?.decoder_url);

  /**
   * Loads the report page that contains step `index`. Without an index, starts over with the newest
   * page. `isWhole` loads only that step, with its untruncated arguments.
   * @param {number} [index]
   */
  async function inspect(index, isWhole = false) {
    const length = journalLength(invocation);
    const newest = Math.max(length - PAGE, 0);
    const kept = index === undefined ? [] : results;
    const from = kept.length > 0 ? index ?? newest : Math.min(index ?? newest, newest);
    update({ isBusy: true, error: null, unavailable: null, index });
    try {
      const response = await send("POST", path`perdure/invocations/${invocation.id}/inspect?from=${from}&limit=${PAGE}` + (isWhole ? "&whole=true" : ""));
      const result = { from, to: length, progress: progressOf(invocation), isWhole, response };
      update(response.unavailable ? { isBusy: false, unavailable: response.unavailable } : { isBusy: false, results: [...kept, result] });
    } catch (error) {
      update({ isBusy: false, error: /** @type {Error} */ (error) });
    }
  }

  const encrypted = results.find(({ response, decoded }) => response.encoded_report && !(isDecoded && decoded));
  useEffect(() => {
    if (!encrypted || !isDecoded) return;
    update({ error: null });
    decode(encrypted.response.encoded_report).then(({ value }) => parseReport(value)).then(
      (decoded) => setState((former) => ({ ...former, results: former.results.map((each) => (each === encrypted ? { ...each, decoded } : each)) })),
      (error) => update({ error }),
    );
  }, [encrypted, isDecoded]);

  const findings = useMemo(() => combine(results.flatMap(({ response, decoded, ...page }) => {
    const report = response.report ?? (isDecoded && decoded);
    return report ? [{ ...page, report }] : [];
  })), [results, isDecoded]);
  const isStale = results.length > 0 && results[results.length - 1].progress !== progressOf(invocation);
  const obstacle = session.value?.may_inspect === false ? NO_PERMISSION : "";
  return useMemo(
    () => ({ ...state, findings, isStale, isEncrypted: Boolean(encrypted), obstacle, inspect }),
    [state, findings, encrypted, obstacle, invocation],
  );
}

/** Renders a message, formatting text in backticks as code. @param {{ text: string }} props */
export const Advice = ({ text }) => text.split("`").map((part, position) => (position % 2 ? html`<code>${part}</code>` : part));

/** The button that inspects an invocation, and the report. @param {{ invocation: any, inspector: Inspector }} props */
export function Inspection({ invocation, inspector }) {
  const { results, isBusy, obstacle, error, unavailable } = inspector;
  const hasReport = results.length > 0;
  const known = debugCommand(invocation);
  const command = known ?? `perdure debug ${invocation.id} YOUR_PROGRAM.py`;
  return html`<section class="inspection" aria-label="Inspection">
    <header>
      <button type="button" class=${hasReport || obstacle ? "" : "main"} disabled=${isBusy || Boolean(obstacle)} onClick=${() => inspector.inspect()}>
        <${Icon} name="services" />${isBusy ? "Replaying …" : hasReport ? "Inspect again" : "Inspect code and arguments"}
      </button>
      <p class="muted">${obstacle ? html`<${Advice} text=${obstacle} />` : "Replays the handler on a worker, without running any steps. The request is audited."}</p>
    </header>
    ${(hasReport || error || unavailable) && html`<${Report} inspector=${inspector} />`}
    <p><span class="muted">Or debug it locally${known ? "" : ", with your program's file"}:</span> <span><code>${command}</code><${Copy} text=${command} what="the debug command" /></span></p>
  </section>`;
}
