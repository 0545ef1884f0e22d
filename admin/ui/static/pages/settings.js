// The settings page: browser preferences and the node's version.

import { PAGES } from "../lib/pages.js";
import { useData } from "../parts/api.js";
import { Heading } from "../parts/basics.js";
import { Account } from "../parts/frame.js";
import { html } from "../parts/html.js";
import { Icon } from "../parts/icons.js";
import { KeyList } from "../parts/key-list.js";
import { session } from "../parts/session.js";
import { choose, forgetAll, settings } from "../parts/settings.js";

const THEMES = [["", "System"], ["light", "Light"], ["dark", "Dark"]];
const DENSITIES = [["", "Comfortable"], ["compact", "Compact"]];
const ZONES = ["UTC", ...Intl.supportedValuesOf("timeZone")];

export default function Settings() {
  const chosen = settings.value;
  const version = useData("version", { every: 0 });
  const own = Intl.DateTimeFormat().resolvedOptions().timeZone;
  return html`
    <${Heading} title="Settings">Settings<//>
    <nav class="more-pages" aria-label="More pages">${PAGES.filter(({ isSecond }) => isSecond).map(
      ({ path, name, icon }) => html`<a href=${path}><${Icon} name=${icon} />${name}</a>`,
    )}</nav>
    <p class="lead">Settings, query history and recent inputs are stored in this browser. The history and inputs are cleared when your session ends.</p>
    <div class="form">
      <${Choice} name="theme" title="Theme" options=${THEMES} />
      <${Choice} name="density" title="Density" options=${DENSITIES} />
      <label class="field">Time zone
        <select value=${chosen.zone} onChange=${(/** @type {any} */ event) => choose({ zone: event.target.value })}>
          <option value="">System (${own})</option>
          ${ZONES.map((zone) => html`<option value=${zone}>${zone}</option>`)}
        </select>
      </label>
      <label class="check"><input type="checkbox" checked=${chosen.keys} onChange=${(/** @type {any} */ event) => choose({ keys: event.target.checked })} />Keyboard shortcuts</label>
      <${KeyList} />
      ${session.value?.has_cookie && html`<p><${Account} /></p>`}
      <p><button type="button" onClick=${forgetAll}>Clear local data</button></p>
      <p class="muted">perdure ${version.value?.server_version ?? ""}</p>
    </div>
  `;
}

/** @param {{ name: "theme" | "density", title: string, options: string[][] }} props */
function Choice({ name, title, options }) {
  return html`<fieldset class="choice"><legend>${title}</legend>${options.map(([value, text]) => html`<label>
    <input type="radio" name=${name} checked=${settings.value[name] === value} onChange=${() => choose({ [name]: value })} /><span>${text}</span>
  </label>`)}</fieldset>`;
}
