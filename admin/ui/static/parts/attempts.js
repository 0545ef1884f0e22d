// The attempts of an invocation, as the first row of its timeline.

import { grouped } from "../lib/sizes.js";
import { duration } from "../lib/times.js";
import { At } from "./basics.js";
import { Failure } from "./failure.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { Phases, PHASES } from "./timeline.js";

const ATTEMPTS = "attempts";

/** The attempts, and what was between them. @param {{ timeline: import("./steps.js").Timeline, toggle: (row: string) => void }} props */
export function Attempts({ timeline, toggle }) {
  const { phases, open, scale, view } = timeline;
  const isOpen = open === ATTEMPTS;
  const failed = phases.filter(({ kind }) => kind === "failed").length;
  return html`<tr class=${isOpen ? "open" : ""}>
      <td class="step-name">
        <button type="button" class="row-button" aria-expanded=${isOpen} onClick=${() => toggle(ATTEMPTS)}>
          <${Icon} name=${failed ? "failing" : "running"} class=${failed ? "bad" : ""} /><span class="step-text">Attempts${failed > 0 && html`<span class="bad">, ${grouped(failed)} failed</span>`}</span>
        </button>
      </td>
      <td class="bars" aria-hidden="true"><span class="track"><${Phases} phases=${phases} scale=${scale} view=${view} /></span></td>
      <td class="end number"><${At} at=${new Date(phases[0].began).toISOString()} /></td>
      <td class="end number"></td>
    </tr>
    ${isOpen && html`<tr class="detail"><td colspan="4"><ol class="phases">
      ${phases.map(({ kind, began, ended, failure }, index) => html`<li>
        <${At} at=${new Date(began).toISOString()} /><span class=${`phase-mark phase-${kind}`}></span>
        <span>${PHASES.get(kind)}${ended > began && html` <span class="muted">${duration(ended - began)}</span>`}${failure && (phases.findLast((each, place) => place < index && each.failure)?.failure === failure
            ? html`<span class="muted">, all with the same error</span>` : html`<${Failure} of=${failure} />`)}</span>
      </li>`)}
    </ol></td></tr>`}`;
}
