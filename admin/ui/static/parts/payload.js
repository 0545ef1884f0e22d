// The payload viewer. Payloads are untrusted, so they are never rendered as markup.

import { useEffect, useMemo, useState } from "../vendor/libraries.js";
import { find, parseTree, summary, visible } from "../lib/json-text.js";
import { meaning } from "../lib/meanings.js";
import { bytes } from "../lib/sizes.js";
import { moment, relative } from "../lib/times.js";
import { Copy } from "./basics.js";
import { decode, isDecoding } from "./decoder.js";
import { html } from "./html.js";
import { Icon } from "./icons.js";
import { session } from "./session.js";
import { now, zone } from "./settings.js";

const OPEN_DEPTH = 3;
const SHOWN_ENTRIES = 100;
const SEARCHED_BYTES_MIN = 1000;
const FOUND_MAX = 100;
/** The magic numbers of image formats, in base64. */
const PICTURES = [["iVBORw0KGgo", "image/png"], ["/9j/", "image/jpeg"], ["R0lGOD", "image/gif"], ["UklGR", "image/webp"]];

/** @param {{ node: import("../lib/json-text.js").Node, depth: number }} props */
function Node({ node, depth }) {
  const [isOpen, setOpen] = useState(depth < OPEN_DEPTH);
  const [shown, setShown] = useState(SHOWN_ENTRIES);
  if ("text" in node) return html`<${Leaf} of=${node} />`;
  const [first, last] = node.kind === "object" ? "{}" : "[]";
  if (node.entries.length === 0) return html`<span class="json-mark">${first}${last}</span>`;
  const toggle = html`<button type="button" class="fold" aria-expanded=${isOpen} aria-label=${isOpen ? "Collapse" : "Expand"}
    onClick=${() => setOpen(!isOpen)}><${Icon} name=${isOpen ? "down" : "right"} /></button>`;
  if (!isOpen) return html`${toggle}<span class="json-mark">${visible(summary(node, 60))}</span>`;
  return html`${toggle}<span class="json-mark">${first}</span>
    <ul class="json">
      ${node.entries.slice(0, shown).map(
        ({ key, node: child }) => html`<li>
          ${key !== null && html`<span class="json-key">${visible(key.slice(1, -1))}</span><span class="json-mark">: </span>`}
          <${Node} node=${child} depth=${depth + 1} />
        </li>`,
      )}
      ${node.entries.length > shown && html`<li><button type="button" class="link" onClick=${() => setShown(shown * 10)}>
        ${node.entries.length - shown} more</button></li>`}
    </ul>
    <span class="json-mark">${last}</span>`;
}

/**
 * A scalar value. Ids and URLs become links, and timestamps get a tooltip.
 * @param {{ of: import("../lib/json-text.js").Leaf }} props
 */
function Leaf({ of }) {
  const { page, url, at } = meaning(of);
  const text = visible(of.text);
  const look = `json-${of.kind}`;
  if (page) return html`<a class=${look} href=${page}>${text}</a>`;
  if (url) return html`<a class=${look} href=${url} target="_blank" rel="noreferrer">${text}</a>`;
  return html`<span class=${look} title=${at === undefined ? undefined : `${moment(at, zone())}, ${relative(at, now.peek())}`}>${text}</span>`;
}

/**
 * Search results within a JSON value, each with a copyable path.
 * @param {{ tree: import("../lib/json-text.js").Node, text: string }} props
 */
function Matches({ tree, text }) {
  const found = useMemo(() => find(tree, text, FOUND_MAX), [tree, text]);
  if (found.length === 0) return html`<p class="muted">No matching keys or values.</p>`;
  return html`<ul class="json">${found.map(({ path, node }) => html`<li key=${path}><span class="json-mark">${visible(path)}</span><${Copy} text=${path} what="the path" /> ${
    "text" in node ? html`<${Leaf} of=${node} />` : visible(summary(node, 60))}</li>`)}</ul>`;
}

/** A hex dump, with an optional preview for images. @param {{ base64: string }} props */
function Bytes({ base64 }) {
  const [isSeen, see] = useState(false);
  const [, type] = PICTURES.find(([beginning]) => base64.startsWith(beginning)) ?? [];
  return html`${isSeen ? html`<img class="picture" alt="Image preview" src=${`data:${type};base64,${base64}`} />` : html`<pre>${hex(base64)}</pre>`}
    ${type && html`<button type="button" class="link" onClick=${() => see(!isSeen)}>${isSeen ? "Show bytes" : "Show image"}</button>`}`;
}

/**
 * Displays a payload from the admin API. `href` is the URL of its raw bytes. `isPlain` means that it needs no decoder.
 * @param {{ payload: import("./decoder.js").Payload, title: string, href?: string, isPlain?: boolean }} props
 */
export function Payload({ payload: stored, title, href, isPlain }) {
  const [decoded, setDecoded] = useState(/** @type {import("./decoder.js").Payload | null} */ (null));
  const [error, setError] = useState("");
  const [wanted, want] = useState("");
  const canDecode = session.value?.decoder_url && !isPlain && !stored.is_hidden && stored.size > 0;
  const isWanted = canDecode && isDecoding.value;
  useEffect(() => {
    let isCurrent = true;
    setDecoded(null);
    setError("");
    if (isWanted) decode(stored, href).then((found) => isCurrent && setDecoded(found), (problem) => isCurrent && setError(problem.message));
    return () => {
      isCurrent = false;
    };
  }, [isWanted, stored.value, stored.value_base64]);
  const payload = decoded ?? stored;
  const text = payload.value;
  const tree = useMemo(() => (text && !payload.is_cut ? parseTree(text) : null), [text]);
  const content = payload.is_hidden
    ? html`<p class="muted">You don't have permission to view this.</p>`
    : payload.size === 0
    ? html`<p class="muted">empty</p>`
    : tree
      ? html`<div class="tree">${wanted ? html`<${Matches} tree=${tree} text=${wanted} />` : html`<${Node} node=${tree} depth=${0} />`}</div>`
      : text === undefined ? html`<${Bytes} base64=${payload.value_base64 ?? ""} />` : html`<pre>${visible(text)}</pre>`;
  return html`<section class="payload">
    <header>
      <h3>${title}</h3><span class="muted">${bytes(payload.size)}</span>
      ${text && html`<${Copy} text=${text} what=${title.toLowerCase()} />`}
      ${tree && payload.size >= SEARCHED_BYTES_MIN && html`<input type="search" class="short" placeholder="Find" aria-label=${`Find in ${title}`} value=${wanted}
        onInput=${(/** @type {any} */ event) => want(event.target.value)} />`}
      ${canDecode && html`<button type="button" class="link" aria-pressed=${isDecoding.value} onClick=${() => (isDecoding.value = !isDecoding.value)}>${isDecoding.value ? "Raw" : "Decode"}</button>`}
    </header>
    ${error && html`<p class="bad" role="alert">${error}</p>`}
    ${content}
    ${payload.is_cut && html`<p class="muted">Truncated. ${href && html`<a href=${href} download>Download the full value</a>`}</p>`}
  </section>`;
}

/** Formats a hex dump with 16 bytes per line and an ASCII column. @param {string} base64 */
function hex(base64) {
  const found = Uint8Array.from(atob(base64).slice(0, 4096), (each) => each.charCodeAt(0));
  const lines = [];
  for (let at = 0; at < found.length; at += 16) {
    const row = [...found.slice(at, at + 16)];
    const codes = row.map((each) => each.toString(16).padStart(2, "0")).join(" ");
    const characters = row.map((each) => (each > 31 && each < 127 ? String.fromCharCode(each) : ".")).join("");
    lines.push(`${at.toString(16).padStart(6, "0")}  ${codes.padEnd(47)}  ${characters}`);
  }
  return lines.join("\n");
}
