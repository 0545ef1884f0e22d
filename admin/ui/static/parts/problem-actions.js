// The buttons of a problem. Each has the same permission and confirmation as on its item's own page.

import { Actions } from "./actions.js";
import { path } from "./api.js";
import { Act } from "./forms.js";
import { html } from "./html.js";
import { may } from "./session.js";

/** @typedef {{ verb: string, kind: string, name: string, part?: string }} ProblemAction */

/** @type {Record<string, (of: ProblemAction) => { right: string, title: string, target: string, method?: string, question?: string }>} */
const BUTTONS = {
  "resume service": ({ name }) => {
    const [service, handler] = name.split("/");
    const target = handler ? path`perdure/services/${service}/handlers/${handler}/resume` : path`perdure/services/${service}/resume`;
    return { right: "invocations", title: "Resume", target, question: `All waiting calls to ${name} will run.` };
  },
  "resume subscription": ({ name }) => ({ right: "cluster", title: "Resume", target: path`perdure/subscriptions/${name}/resume` }),
  "retry subscription": ({ name, part = "" }) => ({ right: "cluster", title: "Retry parked", target: path`perdure/subscriptions/${name}/parts/${part}/parked/retry` }),
  "retry stream_subscription": ({ name }) => ({ right: "cluster", title: "Call now", target: path`perdure/stream-subscriptions/${name}/retry` }),
  "undrain node": ({ name }) => ({ right: "cluster", title: "Undrain", method: "PATCH", target: path`perdure/nodes/${name}/undrain` }),
  "verify partition": ({ name }) => ({ right: "cluster", title: "Verify replicas", target: path`perdure/logs/${name}/verify` }),
};

/** @param {{ of: ProblemAction[], onDone?: () => void }} props  The actions on an invocation all refer to the same one. */
export function ProblemActions({ of, onDone = () => {} }) {
  if (of[0].kind === "invocation") return html`<${Actions} id=${of[0].name} names=${of.map(({ verb }) => verb)} onDone=${onDone} />`;
  const buttons = of.flatMap((action) => {
    const button = BUTTONS[`${action.verb} ${action.kind}`]?.(action);
    if (!button || !may(button.right)) return [];
    const title = of.length === 1 ? button.title : `${button.title}: ${action.name}${action.part ? `, part ${action.part}` : ""}`;
    return html`<${Act} key=${button.target} ...${button} title=${title} onDone=${onDone} />`;
  });
  return buttons.length > 0 && html`<div class="actions">${buttons}</div>`;
}
