// The list of keyboard shortcuts, shown in a dialog and on the settings page.

import { Dialog } from "./dialog.js";
import { html } from "./html.js";

const KEYS = [
  ["/", "search"],
  ["f", "Filter the list"],
  ["j k", "Next or previous row"],
  ["Enter", "Open the row"],
  ["[ ]", "Previous or next failure"],
  ["x", "Select the row"],
  [".", "actions"],
  ["Esc", "Back to the list"],
  ["n", "Show new rows"],
  ["+ − ← → 0", "Zoom or pan the timeline"],
  ["Alt + click", "Exclude a service or handler from the list"],
  ["l", "Toggle live updates"],
  ["g, then o i b s l h k d c q", "Go to a page"],
  ["?", "Show keyboard shortcuts"],
];

export function KeyList() {
  return html`<dl class="keys">${KEYS.map(([key, text]) => html`<div><dt><kbd>${key}</kbd></dt><dd>${text}</dd></div>`)}</dl>`;
}

/** @param {{ onClose: () => void }} props */
export function KeyDialog({ onClose }) {
  return html`<${Dialog} title="Keyboard shortcuts" onClose=${onClose}><${KeyList} /><//>`;
}
