// Action buttons for an invocation, with the outcome displayed next to them.

import { useState } from "../vendor/libraries.js";
import { ACTIONS } from "../lib/actions.js";
import { patch, path } from "./api.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";
import { address } from "./place.js";
import { may, session } from "./session.js";

/** @typedef {{ text: string, tone: string, link?: string, code?: string }} Outcome  `code` is an error code. */

/** @param {{ id: string, names: string[], onDone: () => void, isSmall?: boolean, from?: number }} props
 *   `names` lists the actions to offer. `from` is the journal index to rerun from. */
export function Actions({ id, names, onDone, isSmall = false, from }) {
  const [asked, ask] = useState(/** @type {string | null} */ (null));
  const [busy, setBusy] = useState(/** @type {string | null} */ (null));
  const [typed, setTyped] = useState("");
  const [outcome, setOutcome] = useState(/** @type {Outcome | null} */ (null));

  /** @param {string} name */
  async function act(name) {
    const action = ACTIONS[name];
    ask(null);
    setBusy(name);
    try {
      const query = new URLSearchParams({ ...action.query, ...(from !== undefined && { from_entry: String(from) }) });
      const { value, isDone } = await patch(`${action.root ?? ""}${path`invocations/${id}/${action.verb}`}?${query}`);
      const rerun = value?.new_invocation_id;
      const link = rerun && rerun !== id ? address(["invocations", rerun]) : undefined;
      setOutcome({ text: isDone ? action.done : `${action.title}: request accepted`, tone: "good", link });
    } catch (error) {
      const { message, code } = /** @type {Error & { code?: string }} */ (error);
      setOutcome({ text: message, tone: "bad", code });
    }
    setBusy(null);
    onDone();
  }

  if (!may("invocations")) return null;
  const known = names.filter((name) => ACTIONS[name]);
  // If the cluster's label is red, the user must type it to confirm an irreversible action.
  const word = (asked === "kill" || asked === "purge") && session.value?.colour === "red" ? session.value.label : "";
  return html`<div class=${isSmall ? "actions small" : "actions"}>
    ${known.map((name) => {
      const { title, question, isMain, isDanger } = ACTIONS[name];
      return html`<button type="button" key=${name} class=${isMain ? "main" : isDanger ? "danger" : ""} disabled=${busy !== null}
        onClick=${() => (question ? ask(name) : act(name))}>${busy === name ? `${title} …` : title}</button>`;
    })}
    <span class=${`outcome ${outcome?.tone ?? ""}`} role="status">
      ${outcome && (outcome.link ? html`<a href=${outcome.link}>${outcome.text}: open</a>` : outcome.text)}
      ${outcome?.code && html` <a href=${address(["docs", "errors", outcome.code])}>Learn more</a>`}
    </span>
    ${asked && html`<${Dialog} title=${ACTIONS[asked].heading ?? `${ACTIONS[asked].title} this invocation?`} onClose=${() => ask(null)}>
      <p>${ACTIONS[asked].question}</p>
      ${word && html`<label class="field">Type ${word} to confirm<input type="text" autocomplete="off" value=${typed} onInput=${(/** @type {any} */ event) => setTyped(event.target.value.trim())} /></label>`}
      <div class="dialog-buttons">
        <button type="button" onClick=${() => ask(null)}>Back</button>
        <button type="button" class=${ACTIONS[asked].isDanger ? "danger solid" : "main"} disabled=${word && typed !== word} onClick=${() => act(/** @type {string} */ (asked))}>${ACTIONS[asked].button}</button>
      </div>
    <//>`}
  </div>`;
}
