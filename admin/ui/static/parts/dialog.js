// A modal dialog, which closes on Esc and then restores focus.

import { useLayoutEffect, useRef } from "../vendor/libraries.js";
import { html } from "./html.js";

/** @param {{ title: string, onClose: () => void, children: import("./basics.js").Children, class?: string }} props */
export function Dialog({ title, onClose, children, class: look = "" }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  // Open before painting, so that the very next keystroke goes to the dialog.
  useLayoutEffect(() => {
    const opener = /** @type {HTMLElement | null} */ (document.activeElement);
    dialog.current?.showModal();
    return () => opener?.focus();
  }, []);
  return html`<dialog ref=${dialog} class=${look} aria-labelledby="dialog-title" onClose=${onClose}
    onClick=${(/** @type {Event} */ event) => event.target === dialog.current && dialog.current?.close()}>
    <div class="dialog-body">
      <h2 id="dialog-title">${title}</h2>
      ${children}
    </div>
  </dialog>`;
}
