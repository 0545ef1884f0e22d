// The page for hooks, which report invocation events, and incoming webhooks, which call handlers.

import { useState } from "../vendor/libraries.js";
import { path, send, useData } from "../parts/api.js";
import { Copy, Empty, Heading, Missing } from "../parts/basics.js";
import { Filter, filtered, Long, NoMatch } from "../parts/filter.js";
import { Act, Field, words } from "../parts/forms.js";
import { GuardedForm } from "../parts/guarded-form.js";
import { html } from "../parts/html.js";
import { address } from "../parts/place.js";
import { may } from "../parts/session.js";

const SCHEMES = ["standard", "stripe", "github", "hmac", "none"];

export default function Hooks() {
  const hooks = useData("perdure/hooks", { every: 15_000 });
  const webhooks = useData("perdure/webhooks", { every: 15_000 });
  const problems = useData("perdure/cluster", { topics: "cluster" }).value?.problems ?? [];
  const [edited, edit] = useState(/** @type {{ kind: "hooks" | "webhooks", of: any } | null} */ (null));
  if (!hooks.value || !webhooks.value) return html`<${Heading} title="Hooks">Hooks<//><${Missing} data=${hooks.value ? webhooks : hooks} what="hooks" />`;
  const canChange = may("cluster");
  const all = hooks.value.hooks, allIn = webhooks.value.webhooks;
  const [out, into] = [all, allIn].map((rows) => filtered(rows, (/** @type {any} */ each) => [each.name, each.to]));

  /** @param {"hooks" | "webhooks"} kind @param {any} of @param {import("../parts/api.js").Data} data */
  const buttons = (kind, of, data) => canChange && html`<span class="inline">
    ${kind === "hooks" && html`<${Test} name=${of.name} />`}
    <button type="button" class="in-row" onClick=${() => edit({ kind, of })}>Edit</button>
    <${Act} title="Remove" look="in-row" method="DELETE" target=${path`perdure/${kind}/${of.name}`} onDone=${data.reload}
      question=${kind === "hooks" ? `The hook ${of.name} will be removed, and its undelivered events will be dropped.` : `The webhook ${of.name} will be removed, and further requests from its sender will be rejected.`} />
  </span>`;
  return html`
    <${Heading} title="Hooks">Hooks<//>
    <${Filter} count=${Math.max(all.length, allIn.length)} what="Name, handler, URL" />
    <section aria-labelledby="out">
      <header class="section-head"><h2 id="out">Outgoing hooks</h2><span class="space"></span>
        ${canChange && html`<button type="button" onClick=${() => edit({ kind: "hooks", of: {} })}>New hook</button>`}</header>
      ${all.length === 0 && html`<${Empty} title="No hooks yet."><p>A hook calls a URL or a handler when invocations fail or are paused.</p><//>`}
      ${all.length > 0 && out.length === 0 && html`<${NoMatch} />`}
      ${out.length > 0 && html`<${Long} rows=${out}>${(/** @type {any[]} */ drawn) => html`<table class="rows stacked" aria-label="Hooks">
        <thead><tr><th>Hook</th><th class="wide">Events</th><th class="wide">Deliveries</th><th class="end"><span class="hidden">Action</span></th></tr></thead>
        <tbody>${drawn.map((/** @type {any} */ each) => html`<tr key=${each.name}>
          <td class="message-cell"><strong>${each.name}</strong>${each.disabled && html` <span class="tag">disabled</span>`}<p class="muted">${each.to}</p>
            <${Faults} kind="hook" of=${each} problems=${problems} /></td>
          <td class="wide">${each.events.join(", ")}${each.handlers.length > 0 && html`<p class="muted">for ${each.handlers.join(", ")}</p>`}</td>
          <td class="wide"><a href=${address(["invocations"], { ...each.calls })}>Deliveries</a></td>
          <td class="end">${buttons("hooks", each, hooks)}</td>
        </tr>`)}</tbody>
      </table>`}<//>`}
    </section>
    <section aria-labelledby="in">
      <header class="section-head"><h2 id="in">Incoming webhooks</h2><span class="space"></span>
        ${canChange && html`<button type="button" onClick=${() => edit({ kind: "webhooks", of: {} })}>New webhook</button>`}</header>
      ${allIn.length === 0 && html`<${Empty} title="No webhooks yet."><p>A webhook lets another system call a handler. perdure verifies the signature of each request.</p><//>`}
      ${allIn.length > 0 && into.length === 0 && html`<${NoMatch} />`}
      ${into.length > 0 && html`<${Long} rows=${into}>${(/** @type {any[]} */ drawn) => html`<table class="rows stacked" aria-label="Webhooks">
        <thead><tr><th>Webhook</th><th class="wide">Target</th><th class="wide">Signature</th><th class="end"><span class="hidden">Action</span></th></tr></thead>
        <tbody>${drawn.map((/** @type {any} */ each) => html`<tr key=${each.name}>
          <td class="message-cell"><strong>${each.name}</strong>${each.disabled && html` <span class="tag">disabled</span>`}<p class="muted">${each.url}<${Copy} text=${each.url} what="the URL" /></p>
            <${Faults} kind="webhook" of=${each} problems=${problems} /></td>
          <td class="wide message-cell">${each.to}</td><td class="wide muted">${each.verify}</td>
          <td class="end">${buttons("webhooks", each, webhooks)}</td>
        </tr>`)}</tbody>
      </table>`}<//>`}
    </section>
    ${edited && html`<${edited.kind === "hooks" ? HookForm : WebhookForm} of=${edited.of} onClose=${() => edit(null)} onDone=${edited.kind === "hooks" ? hooks.reload : webhooks.reload} />`}
  `;
}

/**
 * Shows what is wrong with a hook or webhook, including the cluster's problems that link to it.
 * @param {{ kind: string, of: any, problems: any[] }} props
 */
function Faults({ kind, of, problems }) {
  const own = problems.filter((each) => each.what_spans?.some((/** @type {any} */ span) => span.kind === kind && span.name === of.name));
  return [of.problem, ...own.map((each) => each.what)].filter(Boolean).map((text) => html`<p class="bad">${text}</p>`);
}

/** Sends a test event and shows the response. @param {{ name: string }} props */
function Test({ name }) {
  const [answer, setAnswer] = useState({ text: "", tone: "" });
  async function test() {
    setAnswer({ text: "Sending …", tone: "muted" });
    const found = await send("POST", path`perdure/hooks/${name}/test`).catch((error) => ({ is_accepted: false, message: error.message }));
    setAnswer({ text: found.message, tone: found.is_accepted ? "good" : "bad" });
  }
  return html`<span class=${`outcome ${answer.tone}`} role="status">${answer.text}</span><button type="button" class="in-row" onClick=${test}>Test</button>`;
}

/** @typedef {{ of: any, onClose: () => void, onDone: () => void }} FormProps  If `of` has no name, the form creates a new entry. */

/**
 * Returns a form's field values and a function that creates a setter for each field.
 * @param {Record<string, string>} first
 */
function useFields(first) {
  const [fields, setFields] = useState(first);
  const set = (/** @type {string} */ name) => (/** @type {string} */ value) => setFields((former) => ({ ...former, [name]: value }));
  return { fields, set };
}

/** @param {{ value: boolean, set: (value: boolean) => void }} props */
function Disabled({ value, set }) {
  return html`<label class="check"><input type="checkbox" checked=${value} onChange=${(/** @type {any} */ event) => set(event.target.checked)} />Disabled</label>`;
}

/** @param {FormProps} props */
function HookForm({ of, onClose, onDone }) {
  const { fields, set } = useFields({
    ...{ name: of.name ?? "", to: of.to ?? "", events: (of.events ?? ["failed", "paused"]).join(", ") },
    ...{ handlers: (of.handlers ?? []).join(", "), include: (of.include ?? []).join(", "), secrets: (of.secrets ?? []).join(", ") },
  });
  const lists = () => Object.fromEntries(["events", "handlers", "include", "secrets"].map((name) => [name, words(fields[name])]));
  const [disabled, setDisabled] = useState(of.disabled ?? false);
  const guards = {
    if_absent: !of.name && `Replace the existing hook ${fields.name}, including its secrets`,
    if_matching: fields.handlers !== of.handlers?.join(", ") && `Save ${fields.handlers} anyway`,
  };
  const save = (/** @type {string} */ query) => send("PUT", `${path`perdure/hooks/${fields.name}`}?${query}`, { to: fields.to, disabled, ...lists() }).then(onDone);
  return html`<${GuardedForm} guards=${guards} title=${of.name ? `Edit ${of.name}` : "New hook"} button="Save" onSubmit=${save} onClose=${onClose}>
    ${!of.name && html`<${Field} title="Name" value=${fields.name} set=${set("name")} required autofocus />`}
    <${Field} title="URL or handler" value=${fields.to} set=${set("to")} required placeholder="https://…, or service://Service/handler" />
    <${Field} title="Events" value=${fields.events} set=${set("events")} required placeholder="completed, failed, canceled, killed, paused, retrying" />
    <${Field} title="Limit to handlers" value=${fields.handlers} set=${set("handlers")} placeholder="Billing/*" />
    <${Field} title="Include payloads" value=${fields.include} set=${set("include")} placeholder="input, result" />
    <${Field} title="Secret source" value=${fields.secrets} set=${set("secrets")} placeholder="env:NAME, or file:/path" />
    <${Disabled} value=${disabled} set=${setDisabled} />
  <//>`;
}

/** @param {FormProps} props */
function WebhookForm({ of, onClose, onDone }) {
  const { fields, set } = useFields({
    ...{ name: of.name ?? "", to: of.to ?? "", key: of.key ?? "", verify: of.verify ?? "standard" },
    ...{ secrets: (of.secrets ?? []).join(", "), header: of.header ?? "" },
  });
  const [disabled, setDisabled] = useState(of.disabled ?? false);
  const { name, secrets, header, ...others } = fields;
  const guards = { if_absent: !of.name && `Replace the existing webhook ${name}, including its secrets` };
  // Each scheme rejects the settings that it doesn't use.
  const signing = {
    ...(fields.verify === of.verify && { digest: of.digest, encoding: of.encoding, id_header: of.id_header }),
    ...(fields.verify === "hmac" && { header }),
    ...(fields.verify !== "none" && { secrets: words(secrets) }),
  };
  const save = (/** @type {string} */ query) => send("PUT", `${path`perdure/webhooks/${name}`}?${query}`, { ...others, ...signing, disabled }).then(onDone);
  return html`<${GuardedForm} guards=${guards} title=${of.name ? `Edit ${of.name}` : "New webhook"} button="Save" onSubmit=${save} onClose=${onClose}>
    ${!of.name && html`<${Field} title="Name" value=${name} set=${set("name")} required autofocus />`}
    <${Field} title="Target" value=${fields.to} set=${set("to")} required placeholder="service://Service/handler" />
    <${Field} title="Object key" value=${fields.key} set=${set("key")} placeholder="{input:/customer}" />
    <${Field} title="Signature" value=${fields.verify} set=${set("verify")} options=${SCHEMES} />
    ${fields.verify === "hmac" && html`<${Field} title="Signature header" value=${fields.header} set=${set("header")} required />`}
    ${fields.verify !== "none" && html`<${Field} title="Secret source" value=${secrets} set=${set("secrets")} required placeholder="env:NAME, or file:/path" />`}
    <${Disabled} value=${disabled} set=${setDisabled} />
  <//>`;
}
