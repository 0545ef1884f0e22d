// A form that doesn't replace an entry, or save a pattern that matches nothing, without consent.

import { useRef, useState } from "../vendor/libraries.js";
import { FormDialog } from "./forms.js";
import { html } from "./html.js";

/** The error code with which the server refuses each precondition. */
const REFUSALS = { if_absent: "REQ0004", if_matching: "REQ0002" };

/** @typedef {keyof typeof REFUSALS} Precondition */

/**
 * `onSubmit` receives the preconditions as a query string. If the server refuses one, the form offers a checkbox
 * that waives it, which a double click or the Enter key can't tick.
 * @param {{ title: string, button: string, look?: string, isReady?: boolean, guards: Partial<Record<Precondition, string | false>>,
 *   onSubmit: (query: string) => Promise<unknown>, onClose: () => void, children: import("./basics.js").Children }} props
 *   `guards` has the label of each precondition's checkbox. It names the entry, so consent doesn't carry over to another.
 */
export function GuardedForm({ guards, onSubmit, children, ...others }) {
  const [offered, setOffered] = useState(/** @type {string[]} */ ([]));
  const waived = useRef(new Set());
  const all = /** @type {[Precondition, string][]} */ (Object.entries(guards).filter(([, label]) => label));
  async function submit() {
    const kept = all.filter(([, label]) => !waived.current.has(label));
    try {
      return await onSubmit(kept.map(([name]) => `${name}=true`).join("&"));
    } catch (error) {
      const refused = kept.filter(([name]) => REFUSALS[name] === /** @type {any} */ (error).code);
      setOffered([...offered, ...refused.map(([, label]) => label)]);
      throw error;
    }
  }
  return html`<${FormDialog} ...${others} onSubmit=${submit}>
    ${children}
    ${all.filter(([, label]) => offered.includes(label)).map(([, label]) => html`<label key=${label} class="check">
      <input type="checkbox" checked=${waived.current.has(label)} onChange=${(/** @type {any} */ event) => waived.current[event.target.checked ? "add" : "delete"](label)} />${label}
    </label>`)}
  <//>`;
}
