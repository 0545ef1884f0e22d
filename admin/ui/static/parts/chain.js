// The chain of waits or failures that leads from an invocation to the root cause.

import { useEffect } from "../vendor/libraries.js";
import { ACTIONS, actionsFor } from "../lib/actions.js";
import { withoutIds } from "../lib/sentences.js";
import { Status } from "./basics.js";
import { Actions } from "./actions.js";
import { withOutcome } from "./children.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { Sentence } from "./sentence.js";

const SEARCH_POLL_MS = 1000;

/**
 * Returns the actions that would unblock the chain: cancelling a lock holder in a deadlock, or
 * getting the last invocation running.
 * @param {any} link @param {Set<string>} circle @param {any[]} links @returns {string[]}
 */
function remedies(link, circle, links) {
  if (circle.has(link.id)) return link.status === "pending" ? [] : ["cancel"];
  if (link.status === "completed") return []; // rerunning a call doesn't help a caller that has failed
  if (circle.size > 0 || link !== links[links.length - 1]) return [];
  return actionsFor(link.status).filter((name) => ACTIONS[name].isMain);
}

/** @param {{ why: any, id: string, onDone: () => void }} props */
export function Chain({ why, id, onDone }) {
  const links = why?.chain ?? [];
  const isPartial = Boolean(why?.is_partial);
  useEffect(() => {
    const timer = isPartial ? setInterval(onDone, SEARCH_POLL_MS) : 0;
    return () => clearInterval(timer);
  }, [isPartial]);
  const searching = isPartial && html`<span class="muted searching"> Still searching its calls for the root cause …</span>`;
  if (links.length < 2) return searching;
  const circle = new Set(why.circle ?? []);
  const names = Object.fromEntries(links.map((/** @type {any} */ link) => [link.id, link.target ?? link.id]));
  // The page's heading already quotes the error at the end of the chain.
  const isQuoted = (/** @type {any} */ { status, reason }) => status !== "completed" && reason.error && why.sentence.endsWith(reason.sentence);
  return html`<section class=${circle.size ? "chain deadlock" : "chain"} aria-labelledby="chain-title">
    <h2 id="chain-title">${
      circle.size ? `Deadlock: ${(why.objects ?? []).join(", ")}` : links[0].status === "completed" ? "Caused by" : "Waiting for"
    }</h2>${searching}
    <ol>
      ${links.map((/** @type {any} */ link) => html`<li key=${link.id} class=${circle.has(link.id) ? "in-circle" : ""}>
        <span class="link-head">
          ${link.status ? html`<${Status} of=${withOutcome(link)} />` : html`<${Icon} name="ready" />`}
          ${link.id === id ? html`<strong>${link.target}</strong>` : html`<a href=${`invocations/${link.id}`}>${link.target ?? link.id}</a>`}
        </span>
        <span class="why">${link.reason ? !isQuoted(link) && html`<${Sentence} text=${withoutIds(link.reason.sentence)} names=${names} />` : link.unknown}</span>
        ${link.id !== id && html`<${Actions} id=${link.id} names=${remedies(link, circle, links)} onDone=${onDone} isSmall=${true} />`}
      </li>`)}
    </ol>
    ${why.is_cut && html`<p class="muted">The chain continues. Open the last invocation to see more.</p>`}
  </section>`;
}
