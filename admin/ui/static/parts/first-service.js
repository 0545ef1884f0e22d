// The empty state of a new installation, which explains how to start and register a service.

import { useState } from "../vendor/libraries.js";
import { Copy, Empty } from "./basics.js";
import { html } from "./html.js";
import { Register } from "./register.js";
import { may } from "./session.js";

const COMMANDS = "perdure run shop.py\nperdure deployments register http://localhost:9080";

/** @param {{ of?: string, onDone: () => void }} props  `of` names what the page lists. */
export function FirstService({ of = "services", onDone }) {
  const [isOpen, open] = useState(false);
  return html`<${Empty} of=${of} title="No services registered yet.">
    <p>Start a service, then register its URL:</p>
    <div class="commands"><pre>${COMMANDS}</pre><${Copy} text=${COMMANDS} what="the commands" /></div>
    ${may("deployments") && html`<p><button type="button" class="main" onClick=${() => open(true)}>Register a deployment</button></p>`}
    ${isOpen && html`<${Register} onClose=${() => open(false)} onDone=${onDone} />`}
  <//>`;
}
