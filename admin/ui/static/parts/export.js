// Exports an invocation and its journal to a file, optionally including payloads.

import { useState } from "../vendor/libraries.js";
import { counted } from "../lib/sizes.js";
import { get, path, request } from "./api.js";
import { download } from "./download.js";
import { FormDialog } from "./forms.js";
import { html } from "./html.js";
import { readWithJournal } from "./journal.js";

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
  const invocation = await readWithJournal(id);
  const { journal } = invocation;
  if (hasValues) {
    for (const [index, entry] of journal.entries()) {
      journal[index] = await get(path`perdure/invocations/${id}/journal/${entry.index}`);
      onRead(index + 1);
    }
  }
  const times = await get(path`perdure/invocations/${id}/times`).catch(() => null);
  const why = await get(path`perdure/invocations/${id}/why`).catch(() => undefined);
  // The file is still useful without a replay, and `perdure debug` reports the reason.
  const replay = hasValues ? await readReplay(id, invocation.run_number).catch((error) => ({ error: error.message })) : undefined;
  return { ...invocation, times, why, saved_at: new Date().toISOString(), replay };
}

/** @param {{ id: string, onClose: () => void }} props */
export function Export({ id, onClose }) {
  const [hasValues, setValues] = useState(false);
  const [progress, setProgress] = useState("");

  async function save() {
    setProgress("Loading …");
    const found = await read(id, hasValues, (count) => setProgress(counted(count, "entry", "entries"))).finally(() => setProgress(""));
    download(`${id}.json`, "application/json", JSON.stringify(found, null, 2));
  }

  return html`<${FormDialog} title="Export invocation" button="Export" onSubmit=${save} onClose=${onClose}>
    <p>Download the invocation, its steps and its failures as JSON, for example to attach to a ticket. With inputs and results, <code>perdure debug</code> can replay the file.</p>
    <label class="check"><input type="checkbox" checked=${hasValues} onChange=${(/** @type {any} */ event) => setValues(event.target.checked)} />Include inputs and results (may contain sensitive data)</label>
    <p class="muted" role="status">${progress}</p>
  <//>`;
}
