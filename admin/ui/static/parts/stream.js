// A live view of streams, such as those that a running invocation publishes.

import { useEffect, useLayoutEffect, useRef, useState } from "../vendor/libraries.js";
import { visible } from "../lib/json-text.js";
import { bytes, counted } from "../lib/sizes.js";
import { added, emptyContent, isJoinable, rewound, textOf } from "../lib/streams.js";
import { path, useData } from "./api.js";
import { html } from "./html.js";
import { change, place } from "./place.js";
import { may } from "./session.js";

const ROOT = new URL("..", document.baseURI);
// Older messages are shown on request, because laying them out again for each new one is slow.
const RECENT = 5000;
const END_SLACK_PX = 8;

/** @param {{ id: string, isOver: boolean }} props  `id` is the invocation id. */
export function Streams({ id, isOver }) {
  const found = useData(path`perdure/invocations/${id}/streams`, { every: isOver ? 0 : 4000, topics: isOver ? "" : `invocation:${id}` }).value?.streams ?? [];
  return found.map((/** @type {any} */ each) => html`<${Stream} key=${each.name} of=${each} title=${each.name === id ? "Stream" : `Stream ${each.name.slice(id.length + 1)}`} />`);
}

/** @param {{ of: any, title: string }} props */
export function Stream({ of, title }) {
  const { name, content_type: type } = of;
  const [content, setContent] = useState(emptyContent(type));
  const [isLive, setLive] = useState(false);
  const canRead = may("payloads") && content !== null;
  useEffect(() => {
    if (!canRead) return undefined;
    /** @type {EventSource | null} */
    let source = null;
    let isOver = false;
    // Disconnects while the tab is hidden, because browsers limit connections per host.
    function follow() {
      source?.close();
      source = null;
      if (document.hidden || isOver) return;
      setContent(emptyContent(type));
      const stream = new EventSource(new URL(path`perdure/streams/${name}/events` + "?rewind=true", ROOT));
      source = stream;
      stream.addEventListener("open", () => setLive(true));
      stream.addEventListener("error", () => setLive(false));
      stream.addEventListener("data", ({ data }) => setContent((former) => former && added(former, data)));
      stream.addEventListener("rewind", ({ data }) => setContent((former) => former && rewound(former, Number(data))));
      stream.addEventListener("control", ({ data }) => {
        isOver = JSON.parse(data).streamClosed === true;
        if (!isOver) return;
        stream.close();
        setLive(false);
      });
    }
    follow();
    document.addEventListener("visibilitychange", follow);
    return () => {
      source?.close();
      document.removeEventListener("visibilitychange", follow);
    };
  }, [name, type, canRead]);
  const count = content?.kind === "messages" ? content.items.length : 0;
  const canJoin = content !== null && isJoinable(content);
  const isJoined = canJoin && place.value.query.has("join");
  return html`<section aria-label=${title}>
    <header class="section-head"><h2>${title}</h2><span class="muted">${count > 0 && `${counted(count, "message")}, `}${isLive ? "live" : bytes(of.bytes)}</span>
      <span class="space"></span>
      ${canJoin && html`<label class="check"><input type="checkbox" checked=${isJoined}
        onChange=${(/** @type {any} */ event) => change({ join: event.target.checked ? "true" : undefined }, { replace: true })} />Join as text</label>`}
    </header>
    ${content && (content.kind === "text" ? content.text : count)
      ? html`<${Tail} content=${content} count=${count} isJoined=${isJoined} isClosed=${of.is_closed} />`
      : html`<p class="muted">${canRead ? "Nothing has been published yet." : may("payloads") ? type : "You don't have permission to view this."}</p>`}
  </section>`;
}

/**
 * Shows a stream's content, and follows its end unless the user has scrolled away from it.
 * @param {{ content: import("../lib/streams.js").Content, count: number, isJoined: boolean, isClosed?: boolean }} props
 */
function Tail({ content, count, isJoined, isClosed }) {
  const box = useRef(/** @type {HTMLElement | null} */ (null));
  const from = useRef(0);
  const [showsAll, showAll] = useState(false);
  // This is measured before the new content is laid out. A closed stream is read from its start.
  const before = box.current;
  const isAtEnd = before ? before.scrollHeight - before.scrollTop - before.clientHeight < END_SLACK_PX : !isClosed;
  // Dropping old messages would move the text that the user is reading.
  if (isAtEnd || !before || from.current >= count) from.current = Math.max(count - RECENT, 0);
  if (showsAll) from.current = 0;
  useLayoutEffect(() => {
    if (isAtEnd) box.current?.scrollTo(0, box.current.scrollHeight);
  }, [content, isJoined]);

  function showEarlier() {
    box.current?.scrollTo(0, 0);
    showAll(true);
  }

  return html`${from.current > 0 && html`<p class="older-steps"><button type="button" onClick=${showEarlier}>Show ${counted(from.current, "earlier message")}</button></p>`}
    <pre class="stream" tabindex="0" ref=${box}>${visible(textOf(content, { from: from.current, isJoined }))}</pre>`;
}
