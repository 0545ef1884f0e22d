// The SQL editor, with syntax highlighting and completion of table and column names.

import { useRef, useState } from "../vendor/libraries.js";
import { completions, pieces } from "../lib/sql-text.js";
import { html } from "./html.js";

/** @param {{ text: string, onText: (text: string) => void, columns: import("../lib/sql-text.js").Column[], onKeyDown: (event: KeyboardEvent) => void }} props */
export function SqlEditor({ text, onText, columns, onKeyDown }) {
  const field = useRef(/** @type {HTMLTextAreaElement | null} */ (null));
  const [caret, setCaret] = useState(-1);
  const found = caret < 0 ? [] : completions(text, caret, columns);

  /**
   * Inserts a completion. This reads the textarea directly, because the last render may lag behind
   * typing.
   * @param {string} [name]
   */
  function take(name) {
    const typed = /** @type {HTMLTextAreaElement} */ (field.current);
    const choices = completions(typed.value, typed.selectionStart, columns);
    const choice = name ? choices.find((each) => each.name === name) : choices[0];
    if (!choice) return;
    typed.setRangeText(choice.name, typed.selectionStart - choice.begun, typed.selectionStart, "end");
    typed.focus();
    onText(typed.value);
    setCaret(-1);
  }

  /** @param {KeyboardEvent} event */
  function onKey(event) {
    if (event.key === "Tab" && !event.shiftKey && found.length) {
      event.preventDefault();
      take();
    } else {
      onKeyDown(event);
    }
  }

  return html`<div class="sql-editor">
      <pre aria-hidden="true">${pieces(text).map(({ kind, text: piece }) => (kind ? html`<span class=${`sql-${kind}`}>${piece}</span>` : piece))}${"\n"}</pre>
      <textarea ref=${field} rows="6" aria-label="Query" spellcheck=${false} value=${text} onKeyDown=${onKey} onBlur=${() => setTimeout(() => setCaret(-1), 200)}
        onInput=${(/** @type {any} */ event) => {
          onText(event.target.value);
          setCaret(event.target.selectionStart);
        }}></textarea>
    </div>
    <p class="sql-names" role="status">${found.map((choice, index) => html`<button type="button" class="link" onClick=${() => take(choice.name)}><code>${choice.name}</code>${index === 0 && html` <kbd>Tab</kbd>`}</button>`)}</p>`;
}
