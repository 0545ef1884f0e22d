// Small shared components: headings, statuses, times, copy buttons and messages.

import { computed, useEffect, useLayoutEffect, useMemo, useRef, useState } from "../vendor/libraries.js";
import { lookOf, statusOf } from "../lib/statuses.js";
import { clock, duration, moment, relative } from "../lib/times.js";
import { html, lazy } from "./html.js";
import { Icon } from "./icons.js";
import { address, visits } from "./place.js";
import { session } from "./session.js";
import { now, zone } from "./settings.js";

/** @typedef {import("../vendor/libraries.js").ComponentChildren} Children */

const SAID_MS = 10_000;
/** The most recent navigation for which a heading received focus. */
let focusedVisit = 0;

/**
 * A page's heading, which summarizes its content and receives focus after navigation. Changes are
 * announced to screen readers at most every ten seconds.
 * @param {{ title: string, children: Children }} props  `title` is the document title.
 */
export function Heading({ title, children }) {
  const heading = useRef(/** @type {HTMLElement | null} */ (null));
  const region = useRef(/** @type {HTMLElement | null} */ (null));
  const said = useRef({ text: "", at: 0 });
  useEffect(() => {
    document.title = title ? `${title} – perdure` : "perdure";
  }, [title]);
  // Move focus before painting, but never out of an input, since users type while a page loads.
  useLayoutEffect(() => {
    const { activeElement: active, body } = document;
    const isNew = visits.peek() > focusedVisit;
    focusedVisit = visits.peek();
    if (focusedVisit > 0 && (active === body || (isNew && !active?.matches("input, textarea, select")))) heading.current?.focus({ preventScroll: true });
  }, []);
  useEffect(() => {
    const answer = heading.current?.textContent ?? "";
    const text = answer.replace(/\d+/g, "#"); // Ignore numbers, so that a ticking time isn't announced.
    if (text === said.current.text) return undefined;
    const isFirst = !said.current.text;
    const timer = setTimeout(() => {
      said.current = { text, at: Date.now() };
      if (!isFirst && region.current) region.current.textContent = answer;
    }, Math.max(said.current.at + SAID_MS - Date.now(), 0));
    return () => clearTimeout(timer);
  });
  return html`<h1 tabindex="-1" ref=${heading}>${children}</h1><p class="hidden" aria-live="polite" ref=${region}></p>`;
}

/** An invocation's status as an icon, label and colour. @param {{ of: any }} props */
export function Status({ of }) {
  const { word, icon, tone } = lookOf(statusOf(of));
  return html`<span class=${`status ${tone}`}><${Icon} name=${icon} />${word}</span>`;
}

/**
 * Returns a signal derived from the current time. Only its text node is updated, and only when the
 * text changes.
 * @param {(now: number) => string} read @param {unknown[]} inputs  The dependencies of `read`.
 */
export const useClock = (read, inputs) => useMemo(() => computed(() => read(now.value)), inputs);

/** A relative time, with the exact time in a tooltip. @param {{ at?: string }} props */
export function Ago({ at = "" }) {
  const time = Date.parse(at);
  const text = useClock((present) => relative(time, present), [at]);
  return at && html`<time datetime=${at} title=${moment(time, zone(), true)}>${text}</time>`;
}

/** A time of day, with the date unless it is today. @param {{ at?: string }} props */
export function At({ at }) {
  if (!at) return null;
  const time = Date.parse(at);
  return html`<time datetime=${at} title=${moment(time, zone(), true)}>${clock(time, now.peek(), zone())}</time>`;
}

/**
 * An elapsed time, which keeps counting if `to` is omitted.
 * @param {{ from?: string, to?: string }} props
 */
export function Took({ from = "", to }) {
  const began = Date.parse(from);
  const text = useClock((present) => duration((to ? Date.parse(to) : Math.max(present, began)) - began), [from, to]);
  return from && html`<span class="number">${text}</span>`;
}

/** A name from code, which wraps between its words, as in `send_receipt` or `sendReceipt`. @param {{ of: string }} props */
export function Name({ of }) {
  return of.split(/(?<=[^_./:][_./:])(?![_./:])|(?<=\p{Ll})(?=\p{Lu})/u).map((word, index) => (index ? [html`<wbr />`, word] : word));
}

/** Service / key / handler, linked to the invocation. @param {{ of: any, link?: boolean }} props */
export function Target({ of, link = true }) {
  const text = html`<span class="service">${of.service}</span>${
    of.key === undefined ? "" : html`<span class="slash">/</span><span class="key">${of.key || "“”"}</span>`
  }<span class="slash">/</span><span class="handler">${of.handler}</span>`;
  return link
    ? html`<a class="target" href=${address(["invocations", of.id])}>${text}</a>`
    : html`<span class="target">${text}</span>`;
}

/**
 * Copies text to the clipboard, with a fallback for plain HTTP, where the Clipboard API is
 * unavailable.
 * @param {string} text
 */
export async function copy(text) {
  if (navigator.clipboard) return navigator.clipboard.writeText(text);
  const area = document.createElement("textarea");
  area.value = text;
  document.body.append(area);
  area.select();
  document.execCommand("copy");
  area.remove();
}

/** A copy-to-clipboard button. @param {{ text: string | (() => string), what: string }} props */
export function Copy({ text, what }) {
  const [isDone, setDone] = useState(false);
  useEffect(() => {
    const timer = isDone ? setTimeout(() => setDone(false), 1500) : 0;
    return () => clearTimeout(timer);
  }, [isDone]);
  const label = isDone ? "Copied" : `Copy ${what}`;
  return html`<button class="quiet" type="button" title=${label} aria-label=${label} onClick=${() => copy(typeof text === "string" ? text : text()).then(() => setDone(true))}>
    <${Icon} name=${isDone ? "check" : "copy"} />
  </button>`;
}

/**
 * A truncated identifier, with a button that copies it in full.
 * @param {{ id: string, what?: string }} props
 */
export function Id({ id, what = "id" }) {
  return html`<span class="id"><code title=${id}>${id}</code><${Copy} text=${id} what=${what} /></span>`;
}

/**
 * An admin API error, with a link to its page in the manual.
 * @param {{ error: Error & { code?: string } }} props
 */
export function Trouble({ error: { message, code } }) {
  return html`<p class="message bad" role="alert">${message}${code && html` <a href=${address(["docs", "errors", code])}>Learn more</a>`}</p>`;
}

/**
 * A loading indicator, or the error that prevented the data from loading.
 * @param {{ data: import("./api.js").Data, what: string }} props
 */
export function Missing({ data, what }) {
  if (data.error) return html`<${Trouble} error=${data.error} />`;
  return html`<p class="loading" role="status">Loading ${what} …</p>`;
}

/**
 * Warns that results are incomplete because some partitions have no leader.
 * @param {{ of?: number[], what: string }} props
 */
export function NotShown({ of = [], what }) {
  if (of.length === 0) return null;
  return html`<p class="message bad" role="status">${of.length === 1 ? `Partition ${of[0]} has` : `${of.length} partitions have`} no leader, so these ${what} are incomplete.</p>`;
}

/**
 * The empty state of a list.
 * @param {{ title: string, of?: string, children?: Children }} props  `of` names the items of a list
 *   that the node filters by the user's permissions, and that may therefore only seem to be empty.
 */
export function Empty({ title, of, children }) {
  if (of && !session.value) return null;
  if (of && session.value.is_limited) return html`<div class="empty"><p class="empty-title">No ${of} are visible with your permissions.</p></div>`;
  return html`<div class="empty"><p class="empty-title">${title}</p>${children}</div>`;
}

const ProblemActions = lazy(() => import("./problem-actions.js"), "ProblemActions");

/** The page for each kind of item that a problem can mention. @type {Record<string, (name: string) => string>} */
const LINKS = {
  invocation: (name) => address(["invocations", name]),
  status: (status) => address(["invocations"], { status }),
  failing: (name) => address(["invocations"], { status: "backing-off,paused", service: name.split("/")[0], handler: name.split("/")[1] }),
  service: (name) => address(["services", ...name.split("/")]),
  pool: (find) => address(["limits"], { find }),
  schedule: (name) => address(["schedules", name]),
  hook: (find) => address(["hooks"], { find }),
  subscription: (find) => address(["sources"], { find }),
  stream_subscription: (name) => address(["streams", "subscriptions", name]),
  worker: () => "workers",
  cluster: () => "cluster",
  node: (name) => address(["cluster", "nodes", name]),
  partition: (name) => address(["cluster", "partitions", name]),
};

/** @param {{ kind: string, text: string, name?: string }} span */
function showSpan({ kind, text, name }) {
  if (kind === "time") return html`<${Ago} at=${text} />`;
  if (kind === "code") return html`<code>${text}</code>`;
  return name && LINKS[kind] ? html`<a href=${LINKS[kind](name)}>${text}</a>` : text;
}

/**
 * Cluster problems with their consequences, advice and buttons, most severe first. Text without spans is never interpreted.
 * @param {{ of: any[], onDone?: () => void }} props
 */
export function Problems({ of, onDone }) {
  if (of.length === 0) return null;
  const describe = (/** @type {any} */ each) => each.what_spans?.map(showSpan) ?? each.what;
  // The key keeps an open confirmation with its own problem when the list changes.
  return html`<ul class="problems">
    ${of.map((problem) => html`<li key=${JSON.stringify(problem.actions ?? problem.advice)} class=${problem.severity}>
      <${Icon} name=${problem.severity === "note" ? "ready" : "failing"} />
      <div class="why"><strong>${describe(problem)}</strong>
        ${problem.consequences?.map((/** @type {any} */ each) => html`<p class="consequence">${describe(each)}</p>`)}
        <p>${problem.advice_spans?.map(showSpan) ?? problem.advice}</p>
        ${problem.nodes && html`<p>See ${problem.nodes.map((/** @type {string} */ name, /** @type {number} */ index) => [index ? ", " : "", showSpan({ kind: "node", text: name, name })])}</p>`}
        ${problem.actions && html`<${ProblemActions} of=${problem.actions} onDone=${onDone} />`}</div>
    </li>`)}
  </ul>`;
}
