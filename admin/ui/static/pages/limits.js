// The page for concurrency and rate limits: pool usage, rules and pool members.

import { useState } from "../vendor/libraries.js";
import { reasonOf, termsOf, treeOf } from "../lib/pools.js";
import { counted, grouped } from "../lib/sizes.js";
import { send, useData } from "../parts/api.js";
import { Ago, Empty, Heading, Missing, NotShown } from "../parts/basics.js";
import { Filter, filtered, filterText, Long, NoMatch } from "../parts/filter.js";
import { Act, Field } from "../parts/forms.js";
import { GuardedForm } from "../parts/guarded-form.js";
import { html } from "../parts/html.js";
import { may } from "../parts/session.js";

const LIMITS = "perdure/limits";
const MEMBERS = "perdure/limits/members";

export default function Limits() {
  const data = useData(LIMITS);
  // The server looks up a nested pool, because its name may be stored as a hash.
  const named = useData(/^@[\w.-]+\/./.test(filterText()) ? `${LIMITS}?scope=${encodeURIComponent(filterText())}` : null);
  const [edited, edit] = useState(/** @type {any} */ (null));
  const [joined, join] = useState(/** @type {any} */ (null));
  if (!data.value) return html`<${Heading} title="Limits">Limits<//><${Missing} data=${data} what="limits" />`;
  const { rules: all, members: allMembers = [], pools: allPools, missing } = data.value;
  const rules = filtered(all, (/** @type {any} */ each) => [each.pattern, each.description]);
  const members = filtered(allMembers, (/** @type {any} */ each) => [each.handlers, each.pool]);
  const matches = [...filtered(allPools, (/** @type {any} */ each) => [each.pool, each.rule]), ...(named.value?.pools ?? [])];
  const pools = [...new Map(matches.map((each) => [each.pool, each])).values()];
  const hasHashes = allPools.some((/** @type {any} */ { pool }) => /\/h\.[0-9a-f]{32}/.test(pool));
  const waiting = allPools.filter((/** @type {any} */ { pool }) => !pool.includes("/")).reduce((/** @type {number} */ sum, /** @type {any} */ each) => sum + each.waiting, 0);
  const canChange = may("cluster");
  return html`
    <header class="page-head">
      <${Heading} title="Limits">${waiting ? `${counted(waiting, "invocation is waiting", "invocations are waiting")} for capacity` : "Limits"}<//>
      ${canChange && html`<span class="inline"><button type="button" onClick=${() => join({})}>New member</button>
        <button type="button" class="main" onClick=${() => edit({})}>New rule</button></span>`}
    </header>
    <${Filter} count=${hasHashes ? Infinity : Math.max(all.length, allMembers.length, allPools.length)} what="Pool, rule, handler" />
    ${hasHashes && html`<p class="muted">Long or unusual IDs appear as hashes. To find one, enter the pool's full name, such as <code>@model/ada@example.com</code>.</p>`}
    <${NotShown} of=${missing} what="pools" />
    ${pools.length > 0 && html`<${InUse} pools=${pools} />`}
    <section aria-labelledby="rules">
      <h2 id="rules">Rules</h2>
      ${all.length > 0 && rules.length === 0 && html`<${NoMatch} />`}
      ${all.length === 0 && html`<${Empty} title="No rules yet."><p>A rule sets a concurrency or rate limit for a scope, such as a tenant, or for a pool that several handlers share, such as an API provider.</p><//>`}
      ${rules.length > 0 && html`<${Long} rows=${rules}>${(/** @type {any[]} */ drawn) => html`<table class="rows stacked" aria-label="Rules">
        <thead><tr><th>Applies to</th><th class="end">Concurrency limit</th><th class="end"><span class="hidden">Action</span></th></tr></thead>
        <tbody>${drawn.map((/** @type {any} */ rule) => html`<tr key=${rule.pattern}>
          <td class="message-cell"><code>${rule.pattern}</code>${rule.disabled && html` <span class="tag">disabled</span>`}${rule.declared_by && html` <span class="tag" title=${rule.declared_by.join(", ")}>from code</span>`}${rule.overrides && html` <span class="tag" title=${rule.overrides.join(", ")}>overrides code</span>`}
            ${termsOf(rule) && html`<p>${termsOf(rule)}</p>`}${rule.description && html`<p class="muted">${rule.description}</p>`}${rule.problem && html`<p class="bad">${rule.problem}</p>`}</td>
          <td class="end number">${rule.concurrency === undefined ? "unlimited" : grouped(rule.concurrency)}<span class="narrow muted"> concurrent</span></td>
          <td class="end">${canChange && html`<span class="inline"><button type="button" class="in-row" onClick=${() => edit(rule)}>Edit</button>
            ${!rule.declared_by && html`<${Act} title="Remove" look="in-row" method="DELETE" target=${`${LIMITS}?pattern=${encodeURIComponent(rule.pattern)}`}
              question=${rule.overrides ? `The limit that the code declares for ${rule.pattern} will apply again.` : `Invocations held back by ${rule.pattern} will start.`} onDone=${data.reload} />`}</span>`}</td>
        </tr>`)}</tbody>
      </table>`}<//>`}
    </section>
    ${members.length > 0 && html`<section aria-labelledby="members">
      <h2 id="members">Shared pool members</h2>
      <${Long} rows=${members}>${(/** @type {any[]} */ drawn) => html`<table class="rows stacked" aria-label="Members">
        <thead><tr><th>Handlers</th><th>Pool</th><th class="end"><span class="hidden">Action</span></th></tr></thead>
        <tbody>${drawn.map((/** @type {any} */ member) => html`<tr key=${`${member.handlers} ${member.pool}`}>
          <td class="message-cell"><code>${member.handlers}</code>${member.disabled && html` <span class="tag">disabled</span>`}${member.problem && html`<p class="bad">${member.problem}</p>`}</td>
          <td class="message-cell"><code>${member.pool}</code>${member.urgency !== undefined && html`<p class="muted">priority ${member.urgency}</p>`}</td>
          <td class="end">${canChange && html`<span class="inline"><button type="button" class="in-row" onClick=${() => join(member)}>Edit</button>
            <${Act} title="Remove" look="in-row" method="DELETE" target=${`${MEMBERS}?${new URLSearchParams({ handlers: member.handlers, pool: member.pool })}`}
              question=${`New calls to ${member.handlers} will no longer count towards ${member.pool}.`} onDone=${data.reload} /></span>`}</td>
        </tr>`)}</tbody>
      </table>`}<//>
    </section>`}
    ${edited && html`<${RuleForm} of=${edited} onClose=${() => edit(null)} onDone=${data.reload} />`}
    ${joined && html`<${MemberForm} of=${joined} onClose=${() => join(null)} onDone=${data.reload} />`}
  `;
}

/** The tree of pools. @param {{ pools: import("../lib/pools.js").Pool[] }} props */
function InUse({ pools }) {
  return html`<section aria-labelledby="in-use">
    <h2 id="in-use">Active pools</h2>
    <${Long} rows=${treeOf(pools)}>${(/** @type {any[]} */ drawn) => html`<table class="rows" aria-label="Active pools">
      <thead><tr><th>Pool</th><th class="wide use-column">Usage</th><th class="end">Running</th><th class="end">Waiting</th><th class="wide">Waiting for</th><th class="wide">Rule</th></tr></thead>
      <tbody>${drawn.map((each) => html`<tr key=${each.pool}>
        <td class="message-cell"><span class="branch" style=${{ paddingLeft: `${each.depth * 20}px` }}>${each.name}</span></td>
        <td class="wide">${each.limit !== undefined && html`<span class="use"><span class=${each.running >= each.limit ? "full" : ""} style=${{ width: `${Math.min(each.running / Math.max(each.limit, 1), 1) * 100}%` }}></span></span>`}</td>
        <td class="end number">${grouped(each.running)}${each.limit !== undefined && html`<span class="muted"> of ${grouped(each.limit)}</span>`}</td>
        <td class="end number">${each.waiting ? grouped(each.waiting) : html`<span class="muted">–</span>`}</td>
        <td class="wide">${reasonOf(each)}${each.next_at && html`, <${Ago} at=${each.next_at} />`}</td>
        <td class="wide muted">${each.rule && html`<code>${each.rule}</code>`}</td>
      </tr>`)}</tbody>
    </table>`}<//>
  </section>`;
}

const NUMBERS = ["concurrency", "burst", "queue", "weight"];

/** @param {{ of: any, onClose: () => void, onDone: () => void }} props  If `of` has no pattern, the form creates a rule. */
function RuleForm({ of, onClose, onDone }) {
  const [values, setValues] = useState(/** @type {Record<string, any>} */ (of));
  const field = (/** @type {string} */ name) => ({ value: String(values[name] ?? ""), set: (/** @type {string} */ text) => setValues({ ...values, [name]: text }) });
  const guards = { if_absent: !of.pattern && `Replace the existing rule ${values.pattern}`, if_matching: !of.pattern && `Save ${values.pattern} anyway` };
  const save = (/** @type {string} */ query) => {
    const { version, modified_at, declared_by, overrides, problem, ...rule } = values;
    const given = Object.entries(rule).filter(([, value]) => value !== "" && value !== undefined);
    return send("PUT", `${LIMITS}?${query}`, Object.fromEntries(given.map(([name, value]) => [name, NUMBERS.includes(name) ? Number(value) : value]))).then(onDone);
  };
  return html`<${GuardedForm} guards=${guards} title=${of.pattern ? `Edit ${of.pattern}` : "New rule"} button="Save" onSubmit=${save} onClose=${onClose}>
    ${!of.pattern && html`<${Field} title="Scope, scope/key, or @pool" ...${field("pattern")} required autofocus placeholder="acme, */* or @openai" />`}
    <${Field} title="Concurrency limit" type="number" min="0" ...${field("concurrency")} placeholder="unlimited" />
    <${Field} title="Rate limit" ...${field("rate")} placeholder="300/1m" />
    <${Field} title="Burst" type="number" min="1" ...${field("burst")} placeholder="1" />
    <${Field} title="Queue limit" type="number" min="0" ...${field("queue")} placeholder="unlimited" />
    <${Field} title="Weight" type="number" min="1" ...${field("weight")} placeholder="1" />
    <${Field} title="Description" ...${field("description")} />
    <label class="check"><input type="checkbox" checked=${values.disabled} onChange=${(/** @type {any} */ event) => setValues({ ...values, disabled: event.target.checked })} />Disabled</label>
    <p class="muted">Calls that are already running are not affected. To hold every call, use <code>perdure services pause</code>.</p>
  <//>`;
}

/** @param {{ of: any, onClose: () => void, onDone: () => void }} props  If `of` has no handlers, the form adds a member. */
function MemberForm({ of, onClose, onDone }) {
  const [handlers, setHandlers] = useState(of.handlers ?? "");
  const [pool, setPool] = useState(of.pool ?? "");
  const [urgency, setUrgency] = useState(String(of.urgency ?? ""));
  const [root] = pool.split("/");
  const guards = { if_absent: `Replace the existing member ${handlers} of ${root}`, if_matching: root !== of.pool?.split("/")[0] && `Add ${handlers} to ${root} anyway` };
  // The rank isn't sent, because it belongs to the pool that the member may be leaving.
  const member = { handlers, pool, disabled: of.disabled, urgency: urgency === "" ? undefined : Number(urgency) };
  const save = (/** @type {string} */ query) => send("PUT", `${MEMBERS}?from_pool=${encodeURIComponent(of.pool ?? "")}&${query}`, member).then(onDone);
  return html`<${GuardedForm} guards=${guards} title=${of.handlers ? `Edit ${of.handlers}` : "New member"} button="Save" onSubmit=${save} onClose=${onClose}>
    ${!of.handlers && html`<${Field} title="Handlers" value=${handlers} set=${setHandlers} required autofocus placeholder="Agent/*" />`}
    <${Field} title="Shared pool" value=${pool} set=${setPool} required placeholder="@openai/{header:x-tenant}" />
    <${Field} title="Priority (0 is highest)" type="number" min="0" max="7" value=${urgency} set=${setUrgency} placeholder="set by the caller" />
    <p class="muted">Calls that are already running are not affected. To hold every call, use <code>perdure services pause</code>.</p>
  <//>`;
}
