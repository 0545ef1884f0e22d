// A stream consumer's status as an icon, label and colour.

import { html } from "./html.js";
import { Icon } from "./icons.js";

/** @type {Record<string, [icon: string, tone: string]>} */
const LOOKS = {
  idle: ["check", "good"],
  waiting: ["queue", "calm"],
  working: ["running", "busy"],
  unclaimed: ["hourglass", "warn"],
  failing: ["failing", "bad"],
};

/** @param {{ of: string }} props */
export function SubscriptionStatus({ of }) {
  const [icon, tone] = LOOKS[of] ?? ["ready", "calm"];
  return html`<span class=${`status ${tone}`}><${Icon} name=${icon} />${of}</span>`;
}
