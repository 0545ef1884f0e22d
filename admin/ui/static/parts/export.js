// Saves an invocation with its journal as a file, with or without its values.

import { useState } from "../vendor/libraries.js";
import { get, path } from "./api.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";

const PAGE = 500;

/** Reads an invocation with all of its journal. @param {string} id @param {boolean} hasValues @param {(count: number) => void} onRead */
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
  const times = await get(path`perdure/invocations/${id}/times`).catch(() => null); // unknown to older releases
  return { ...rest, journal, times, saved_at: new Date().toISOString() };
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
      const found = await read(id, hasValues, (count) => setProgress(`${count} entries`));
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
      <p>Download the invocation, its steps and its failures as JSON, for example to attach to a ticket.</p>
      <label class="check"><input type="checkbox" checked=${hasValues} onChange=${(/** @type {any} */ event) => setValues(event.target.checked)} />Include inputs and results (may contain sensitive data)</label>
      <p class="muted" role="status">${progress}</p>
      <div class="dialog-buttons"><button type="button" onClick=${onClose}>Cancel</button><button type="submit" class="main">Export</button></div>
    </form>
  <//>`;
}
