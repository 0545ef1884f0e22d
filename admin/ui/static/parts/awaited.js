// Shows what an invocation is waiting for, if that isn't in the loaded part of its journal.

import { useEffect, useMemo, useState } from "../vendor/libraries.js";
import { visible } from "../lib/json-text.js";
import { placeOf, seen } from "../lib/timeline.js";
import { get, path } from "./api.js";
import { At, Name, Took } from "./basics.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";

/** @param {any} invocation @returns {any[]} */
const awaitedBy = ({ reason }) => reason?.waits_for ?? [];

/**
 * Loads awaited commands that precede the loaded entries. The server reports at most 16.
 * @param {any} invocation @param {any[]} journal
 * @returns {{ commands: any[], isPending: boolean }}
 */
export function useOlderAwaited(invocation, journal) {
  const first = invocation.saved_at ? 0 : journal[0]?.index ?? 0;
  const indexes = awaitedBy(invocation).map(({ index }) => index).filter((index) => index < first).sort((a, b) => a - b);
  const wanted = indexes.join();
  // Null stands for an entry that couldn't be read. The journal's own loader reports such errors.
  const [entries, setEntries] = useState(/** @type {Map<number, any>} */ (new Map()));
  useEffect(() => {
    for (const index of indexes.filter((each) => !entries.get(each))) {
      get(path`perdure/invocations/${invocation.id}?from=${index}&limit=1`).then((page) => page.journal[0], () => null)
        .then((entry) => setEntries((former) => new Map(former).set(index, entry)));
    }
  }, [wanted]);
  return useMemo(
    () => ({ commands: indexes.flatMap((index) => entries.get(index) ?? []), isPending: indexes.some((index) => !entries.has(index)) }),
    [wanted, entries],
  );
}

/** Rows for awaited signals and awakeables, which have no journal entry until they arrive.
 * @param {{ timeline: import("./steps.js").Timeline }} props */
export function AwaitedSignals({ timeline: { invocation, scale, view, end } }) {
  const signals = awaitedBy(invocation).filter(({ kind }) => kind === "signal" || kind === "awakeable");
  const since = invocation.journal.at(-1)?.appended_at;
  if (signals.length === 0 || !since) return null;
  const bar = seen(view, placeOf(scale, Date.parse(since)), placeOf(scale, end));
  return html`<tbody>${signals.map(({ kind, name }) => html`<tr>
    <td class="step-name"><span class="row-button">
      <${Icon} name="promise" /><span class="step-text"><span class="muted">wait for ${kind} </span><${Name} of=${visible(name ?? "")} /></span>
    </span></td>
    <td class="bars" aria-hidden="true"><span class="track">${bar && html`<span class="bar-wait growing" style=${bar}></span>`}</span></td>
    <td class="end number"><${At} at=${since} /></td>
    <td class="end number"><${Took} from=${since} to=${invocation.saved_at} /></td>
  </tr>`)}</tbody>`;
}
