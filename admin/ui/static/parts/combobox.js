// An accessible combobox: a text field with a list of suggestions.

import { useLayoutEffect, useRef, useState } from "../vendor/libraries.js";
import { html } from "./html.js";

/** @param {{ field: Record<string, any>, text: string, onText: (text: string) => void, choices: any[] | null, list: string,
 *     onChoose: (choice: any) => void, children: (choice: any) => any, none?: string, prefers?: boolean, onOpen?: () => void }} props
 *   `field` holds the input's attributes. `choices` is null while loading. `list` labels the list,
 *   and `none` is shown if it is empty. With `prefers`, Enter selects the first choice and
 *   blurs the field. */
export function Combobox({ field, text, onText, choices, list, onChoose, children, none = "", prefers = false, onOpen }) {
  const first = prefers ? 0 : -1;
  const [marked, mark] = useState({ text, index: first });
  const chosen = marked.text === text ? marked.index : first;
  const [isOpen, setOpen] = useState(false);
  const input = useRef(/** @type {HTMLInputElement | null} */ (null));
  const [awaited, awaitFor] = useState(/** @type {string | null} */ (null));
  useLayoutEffect(() => {
    if (awaited === null || choices === null) return;
    awaitFor(null);
    if (awaited === text && choices.length > 0) take(choices[0]);
  }, [awaited, choices]);

  /** @param {any} choice */
  function take(choice) {
    onChoose(choice);
    if (prefers) leave();
  }

  function leave() {
    setOpen(false);
    input.current?.blur();
  }

  /** @param {KeyboardEvent} event */
  function onKey(event) {
    if (event.key === "Escape") {
      leave();
    } else if (event.key === "Enter" && choices?.[chosen]) {
      event.preventDefault();
      take(choices[chosen]);
    } else if (event.key === "Enter" && prefers && choices === null) {
      awaitFor(text); // The user may press Enter before the choices have loaded.
    } else if (event.key === "ArrowDown" || event.key === "ArrowUp") {
      event.preventDefault();
      const step = event.key === "ArrowDown" ? 1 : -1;
      mark({ text, index: Math.max(Math.min(chosen + step, (choices?.length ?? 0) - 1), first) });
    }
  }

  const isShown = isOpen && choices !== null && (choices.length > 0 || none !== "");
  const id = `${field.id}-choices`;
  return html`
    <input ref=${input} autocomplete="off" spellcheck=${false} role="combobox" aria-expanded=${isShown} aria-controls=${id} aria-autocomplete="list"
      aria-activedescendant=${isShown && choices[chosen] ? `${id}-${chosen}` : undefined} ...${field}
      value=${text} onKeyDown=${onKey} onBlur=${() => setOpen(false)}
      onInput=${(/** @type {any} */ event) => {
        setOpen(true);
        onText(event.target.value);
      }}
      onFocus=${() => {
        setOpen(true);
        onOpen?.();
      }} />
    ${isShown && html`<div class="choices">
      <ul id=${id} role="listbox" aria-label=${list}>
        ${choices.map((choice, index) => html`<li id=${`${id}-${index}`} role="option" aria-selected=${index === chosen}
          onMouseDown=${(/** @type {Event} */ event) => event.preventDefault()} onClick=${() => take(choice)}>${children(choice)}</li>`)}
      </ul>
      ${choices.length === 0 && html`<p class="muted">${none}</p>`}
    </div>`}
  `;
}
