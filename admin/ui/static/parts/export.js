// Exports an invocation and its journal to a file, optionally including payloads.

import { useState } from "../vendor/libraries.js";
import { counted } from "../lib/sizes.js";
import { get, path, request } from "./api.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";

const PAGE = 500;
const FRAME_HEADER_BYTES = 8; // type, flags and, at offset 4, the length of the payload
const CHUNK_BYTES = 3 * 8192; // Small enough to spread as arguments, and needs no base64 padding.

/** Reads a page of frames. @param {string} id @param {number} first */
async function readFrames(id, first) {
  const response = await request("GET", path`perdure/invocations/${id}/replay?from=${first}`);
  if (!response.ok) throw new Error((await response.json().catch(() => null))?.message ?? `status ${response.status}`);
  const bytes = new Uint8Array(await response.arrayBuffer());
  const view = new DataView(bytes.buffer);
  let count = 0;
  let text = "";
  for (let at = 0; at < bytes.length; at += FRAME_HEADER_BYTES + view.getUint32(at + 4)) count++;
  for (let at = 0; at < bytes.length; at += CHUNK_BYTES) text += btoa(String.fromCharCode(...bytes.subarray(at, at + CHUNK_BYTES)));
  return { count, text };
}

/** Reads the journal as a worker receives it, for `perdure debug`: pages of frames in base64.
 * @param {string} id @param {number | undefined} run */
async function readReplay(id, run) {
  const describe = () => get(path`perdure/invocations/${id}?limit=1`);
  let page = await readFrames(id, 0);
  const pages = [page.text];
  // Fetch the length after the first page, so that it covers every entry that the start message
  // announces.
  const { journal_length = 0 } = await describe();
  for (let count = page.count; page.count && count <= journal_length; count += page.count) {
    page = await readFrames(id, count);
    pages.push(page.text);
  }
  if ((await describe()).run_number !== run) throw new Error("the invocation started a new run during the export");
  return { pages };
}

/**
 * Fetches an invocation with its entire journal.
 * @param {string} id @param {boolean} hasValues @param {(count: number) => void} onRead
 */
async function read(id, hasValues, onRead) {
  const first = await get(path`perdure/invocations/${id}?limit=${PAGE}`);
  const journal = [...first.journal];
  for (let next = first.next_from; next !== undefined; ) {
    const page = await get(path`perdure/invocations/${id}?limit=${PAGE}&from=${next}`);
    journal.push(...page.journal);
    next = page.next_from;
  }
  if (hasValues) {
    for (const [index, entry] of journal.entries()) {
      journal[index] = await get(path`perdure/invocations/${id}/journal/${entry.index}`);
      onRead(index + 1);
    }
  }
  const { next_from: _, ...rest } = first;
  const times = await get(path`perdure/invocations/${id}/times`).catch(() => null);
  const why = await get(path`perdure/invocations/${id}/why`).catch(() => undefined);
  // The file is still useful without a replay, and `perdure debug` reports the reason.
  const replay = hasValues ? await readReplay(id, first.run_number).catch((error) => ({ error: error.message })) : undefined;
  return { ...rest, journal, times, why, saved_at: new Date().toISOString(), replay };
}

/** @param {{ id: string, onClose: () => void }} props */
export function Export({ id, onClose }) {
  const [hasValues, setValues] = useState(false);
  const [progress, setProgress] = useState("");

  /** @param {Event} event */
  async function save(event) {
    event.preventDefault();
    setProgress("Loading …");
    try {
      const found = await read(id, hasValues, (count) => setProgress(counted(count, "entry", "entries")));
      const link = document.createElement("a");
      link.href = URL.createObjectURL(new Blob([JSON.stringify(found, null, 2)], { type: "application/json" }));
      link.download = `${id}.json`;
      link.click();
      setTimeout(() => URL.revokeObjectURL(link.href), PAGE);
      onClose();
    } catch (error) {
      setProgress(/** @type {Error} */ (error).message);
    }
  }

  return html`<${Dialog} title="Export invocation" onClose=${onClose}>
    <form onSubmit=${save}>
      <p>Download the invocation, its steps and its failures as JSON, for example to attach to a ticket. With inputs and results, <code>perdure debug</code> can replay the file.</p>
      <label class="check"><input type="checkbox" checked=${hasValues} onChange=${(/** @type {any} */ event) => setValues(event.target.checked)} />Include inputs and results (may contain sensitive data)</label>
      <p class="muted" role="status">${progress}</p>
      <div class="dialog-buttons"><button type="button" onClick=${onClose}>Cancel</button><button type="submit" class="main">Export</button></div>
    </form>
  <//>`;
}
