// A live view of a standalone stream.

import { useData } from "../parts/api.js";
import { Empty, Heading, Missing } from "../parts/basics.js";
import { html } from "../parts/html.js";
import { Stream } from "../parts/stream.js";

/** @param {{ parts: string[] }} props */
export default function StreamPage({ parts }) {
  const name = parts[2];
  // An exact match sorts before any longer name, so the first result is enough.
  const data = useData(`perdure/streams?limit=1&prefix=${encodeURIComponent(name)}`, { every: 10_000 });
  const found = data.value?.streams[0];
  return html`
    <header class="subject">
      <p class="subject-line muted"><a href="streams">Streams</a></p>
      <${Heading} title=${name}>${name}<//>
    </header>
    ${!data.value && html`<${Missing} data=${data} what="the stream" />`}
    ${data.value && found?.name !== name && html`<${Empty} title="Stream not found." />`}
    ${found?.name === name && html`<${Stream} of=${found} title="Content" />`}
  `;
}
