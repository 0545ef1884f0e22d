// Renders server messages, converting times to the user's zone and ids to links.

import { TOKEN } from "../lib/failures.js";
import { pieces } from "../lib/sentences.js";
import { At } from "./basics.js";
import { html } from "./html.js";
import { address } from "./place.js";

/**
 * Renders a message as a heading. Any text after the first colon becomes a subheading.
 * @param {{ text: string, names?: Record<string, string> }} props
 */
export function Headline({ text, names }) {
  const end = text.indexOf(": ") + 1;
  const whole = html`<${Sentence} text=${end ? text.slice(0, end) : text} names=${names} />`;
  return end ? html`${whole} <span class="detail"><${Sentence} text=${text.slice(end + 1)} names=${names} /></span>` : whole;
}

/** @param {{ text: string, names?: Record<string, string>, isShort?: boolean }} props
 * `names` maps ids to display names. `isShort` disables links. */
export function Sentence({ text, names = {}, isShort = false }) {
  return pieces(text.replace(TOKEN, "[encrypted $1]")).map((piece) => {
    if (piece.kind === "time") return html`<${At} at=${piece.text} />`;
    if (piece.kind === "text") return piece.text;
    const name = names[piece.text] ?? `${piece.text.slice(0, 10)}…`;
    return isShort ? name : html`<a href=${address(["invocations", piece.text])} title=${piece.text}>${name}</a>`;
  });
}
