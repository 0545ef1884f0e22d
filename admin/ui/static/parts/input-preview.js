// Previews of the inputs in a list of invocations.

import { useEffect, useState } from "../vendor/libraries.js";
import { visible } from "../lib/json-text.js";
import { bytes } from "../lib/sizes.js";
import { get } from "./api.js";
import { html } from "./html.js";

const IDS_MAX = 100;

/** @typedef {{ kind: string, size: number, text?: string, is_cut?: boolean }} Preview */

/** Identifies a row's input, which changes when a call is debounced, a batch or a new run starts, or the journal is deleted.
 * @param {any} row */
const inputKey = (row) => `${row.id} ${row.scheduled_at} ${row.started_at} ${row.journal_length === 0}`;

/** Fetches each row's preview once, and returns a function that looks it up.
 * @param {any[]} rows @returns {(row: any) => Preview | undefined} */
export function usePreviews(rows) {
  const [known, setKnown] = useState(/** @type {Map<string, Preview | undefined>} */ (new Map()));
  const [isLoading, setLoading] = useState(false);
  const wanted = rows.filter((row) => !known.has(inputKey(row))).slice(0, IDS_MAX);
  useEffect(() => {
    if (isLoading || wanted.length === 0) return;
    setLoading(true);
    // Ignore errors: previews are optional, and the list itself reports an unreachable node.
    get(`perdure/input-previews?ids=${wanted.map(({ id }) => id).join(",")}`).catch(() => ({ previews: {} })).then(({ previews }) => {
      const next = new Map(rows.map(inputKey).filter((key) => known.has(key)).map((key) => [key, known.get(key)]));
      for (const row of wanted) next.set(inputKey(row), previews[row.id]);
      setKnown(next);
      setLoading(false);
    });
  }, [isLoading, known, wanted.map(inputKey).join()]);
  return (row) => known.get(inputKey(row));
}

/** @param {{ of?: Preview }} props */
export function InputPreview({ of }) {
  if (!of?.size) return null;
  if (of.text === undefined) return html`<span class="tag">${of.kind}, ${bytes(of.size)}</span>`;
  const text = `${visible(of.text.replace(/\s+/g, " "))}${of.is_cut ? "…" : ""}`;
  return html`<code title=${of.is_cut ? `${text} (${bytes(of.size)})` : text}>${text}</code>`;
}
