// A modal dialog, which keeps the focus, closes on Esc and then restores focus.

import { useLayoutEffect, useRef } from "../vendor/libraries.js";
import { html } from "./html.js";

/** @param {{ title: string, onClose: () => void, children: import("./basics.js").Children, class?: string }} props */
export function Dialog({ title, onClose, children, class: look = "" }) {
  const dialog = useRef(/** @type {HTMLDialogElement | null} */ (null));
  const isEdited = useRef(false);
  const beganOutside = useRef(false);
  // Open before painting, so that the very next keystroke goes to the dialog.
  useLayoutEffect(() => {
    const opener = /** @type {HTMLElement | null} */ (document.activeElement);
    dialog.current?.showModal();
    return () => opener?.focus();
  }, []);
  // The browser drops the focus if the element that has it is removed or disabled.
  useLayoutEffect(() => {
    if (document.activeElement?.matches("body, :disabled")) dialog.current?.focus();
  });

  /** A click outside closes the dialog, unless it ends a selection or would discard input. @param {Event} event */
  function onClick(event) {
    if (event.target === dialog.current && beganOutside.current && !isEdited.current) dialog.current?.close();
  }

  return html`<dialog ref=${dialog} class=${look} tabindex="-1" aria-labelledby="dialog-title" onClose=${onClose} onClick=${onClick}
    onInput=${() => (isEdited.current = true)} onPointerDown=${(/** @type {Event} */ event) => (beganOutside.current = event.target === dialog.current)}>
    <div class="dialog-body">
      <h2 id="dialog-title">${title}</h2>
      ${children}
    </div>
  </dialog>`;
}
