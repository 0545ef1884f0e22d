// The rollback dialog, which routes new calls to the previous version.

import { useState } from "../vendor/libraries.js";
import { placeOf } from "../lib/services.js";
import { someOf } from "../lib/sizes.js";
import { path, send } from "./api.js";
import { Dialog } from "./dialog.js";
import { html } from "./html.js";

/** @param {{ of: import("../lib/history.js").Change, onClose: () => void, onDone: () => void }} props */
export function TakeBack({ of: { services, former }, onClose, onDone }) {
  const [error, setError] = useState("");
  async function act() {
    try {
      for (const service of services) await send("PATCH", path`perdure/services/${service}/latest?deployment=${former.id}`);
      onClose();
    } catch (problem) {
      setError(/** @type {Error} */ (problem).message);
    }
    onDone();
  }
  return html`<${Dialog} title="Roll back to the previous version?" onClose=${onClose}>
    <p>New calls to ${someOf(services)} will go to <strong>${placeOf(former)}</strong> again. Invocations that started on the new version will stay on it.</p>
    ${error && html`<p class="message bad" role="alert">${error}</p>`}
    <div class="dialog-buttons"><button type="button" onClick=${onClose}>Cancel</button><button type="button" class="main" onClick=${act}>Roll back</button></div>
  <//>`;
}
