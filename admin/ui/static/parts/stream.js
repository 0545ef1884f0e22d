// A live view of streams, such as those that a running invocation publishes.

import { useEffect, useState } from "../vendor/libraries.js";
import { visible } from "../lib/json-text.js";
import { bytes } from "../lib/sizes.js";
import { added, emptyContent, rewound, textOf } from "../lib/streams.js";
import { path, useData } from "./api.js";
import { html } from "./html.js";
import { may } from "./session.js";

const ROOT = new URL("..", document.baseURI);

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
  const text = content && textOf(content);
  return html`<section aria-label=${title}>
    <header class="section-head"><h2>${title}</h2><span class="muted">${isLive ? "live" : bytes(of.bytes)}</span></header>
    ${text ? html`<pre class="stream">${visible(text)}</pre>` : html`<p class="muted">${canRead ? "Nothing has been published yet." : may("payloads") ? type : "You don't have permission to view this."}</p>`}
  </section>`;
}
