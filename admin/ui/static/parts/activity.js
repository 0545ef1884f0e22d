// What a service's handlers or Django tasks are doing. Each count links to its list.

import { countText } from "../lib/totals.js";
import { Missing } from "./basics.js";
import { Long } from "./filter.js";
import { html } from "./html.js";
import { address } from "./place.js";

/** @type {Record<string, string>} */
const TONES = { failing: "bad", paused: "warn", failed: "bad" };

/** @param {string} name */
const titleOf = (name) => name[0].toUpperCase() + name.slice(1);

/** @param {{ data: import("./api.js").Data, service: string, handlers: string[] }} props */
export function Activity({ data, service, handlers }) {
  if (!data.value) return html`<${Missing} data=${data} what="the activity" />`;
  /** @type {{ states: any[], handlers: any[] }} */
  const { states, handlers: active } = data.value;
  const idle = handlers.filter((name) => !active.some(({ handler }) => handler === name)).map((handler) => ({ handler, counts: {} }));
  const rows = [...active, ...idle].sort((one, other) => handlers.indexOf(one.handler) - handlers.indexOf(other.handler));
  const hasTasks = active.some(({ task }) => task);
  return html`<section aria-labelledby="activity">
    <h2 id="activity">Activity</h2>
    <${Long} rows=${rows}>${(/** @type {any[]} */ drawn) => html`<table class="rows stacked activity" aria-label="Activity">
      <thead><tr><th>${hasTasks ? "Task" : "Handler"}</th>${states.map(({ name }) => html`<th class="end">${titleOf(name)}</th>`)}</tr></thead>
      <tbody>${drawn.map(({ handler, task, counts }) => html`<tr key=${`${handler}/${task}`}>
        <td>${task ?? handler}${task && handler !== "run" && html` <span class="tag">schedule</span>`}</td>
        ${states.map(({ name, filter, is_complete: isComplete }) => {
          const text = countText(counts[name] ?? 0, isComplete);
          return html`<td class="end number"><a class=${counts[name] ? TONES[name] : "muted"} aria-label=${`${text} ${name}`}
            href=${address(["invocations"], { service, handler, key: task, ...filter })}>${text}<span class="narrow"> ${name}</span></a></td>`;
        })}
      </tr>`)}</tbody>
    </table>`}<//>
    ${states.some((each) => !each.is_complete) && html`<p class="muted">Counts with + or ? are incomplete${hasTasks ? ", and some tasks may be missing" : ""}. Follow a link for the full list.</p>`}
  </section>`;
}
