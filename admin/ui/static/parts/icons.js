// Icons on a 16×16 grid with a uniform stroke. They are distinguishable by shape, not just colour.

import { html } from "./html.js";

const CIRCLE = "M8 1.750a6.250 6.250 0 1 1 0 12.500a6.250 6.250 0 0 1 0-12.500Z";
/** @type {Record<string, string>} */
const PATHS = {
  check: `${CIRCLE}M5.250 8.250l2 2l3.500-4`,
  cross: `${CIRCLE}M6 6l4 4M10 6l-4 4`,
  stopped: `${CIRCLE}M5.500 8h5`,
  failing: "M8 2.250L14.250 13.250H1.750ZM8 6.500v3.250M8 11.500v.1",
  paused: "M4 3h2.500v10H4ZM9.500 3H12v10H9.500Z",
  running: "M4.500 2.750l8 5.250l-8 5.250Z",
  ready: "M8 1.750a6.250 6.250 0 0 1 6.250 6.250M8 14.250a6.250 6.250 0 0 1-6.250-6.250M12.500 12.300l-.1.1M3.600 3.700l-.1.1",
  queue: "M2.500 4h11M2.500 8h11M2.500 12h6",
  clock: `${CIRCLE}M8 4.500v3.750l2.500 1.500`,
  hourglass: "M4 2h8M4 14h8M4.750 2c0 3.500 6.500 8.500 6.500 12M11.250 2c0 3.500-6.500 8.500-6.500 12",
  overview: "M2 2h5v5H2ZM9 2h5v5H9ZM2 9h5v5H2ZM9 9h5v5H9Z",
  invocations: "M2 4h1M6 4h8M2 8h1M6 8h8M2 12h1M6 12h8",
  objects: "M8 1.500l5.750 3.250v6.500L8 14.500l-5.750-3.250v-6.500ZM2.250 4.750L8 8l5.750-3.250M8 8v6.500",
  services: "M5 4.500L1.500 8L5 11.500M11 4.500L14.500 8L11 11.500M9.250 3l-2.500 10",
  limits: "M2 3h12l-4.500 5.500v5l-3-1.500V8.500Z",
  schedules: "M2.500 3.500h11v10h-11ZM2.500 6.750h11M5.500 2v3M10.500 2v3",
  streams: "M2 4.500c2-1.500 4-1.500 6 0s4 1.500 6 0M2 8c2-1.500 4-1.500 6 0s4 1.500 6 0M2 11.500c2-1.500 4-1.500 6 0s4 1.500 6 0",
  hooks: "M9 1.750L3.500 9h4L7 14.250L12.500 7h-4Z",
  sources: "M4 5.500a1.750 1.750 0 1 1 0 3.500a1.750 1.750 0 0 1 0-3.500ZM11.500 2a1.500 1.500 0 1 1 0 3a1.500 1.500 0 0 1 0-3ZM11.500 10a1.500 1.500 0 1 1 0 3a1.500 1.500 0 0 1 0-3ZM5.500 6.500L10 4.250M5.500 8.250L10 10.750",
  deployments: "M8 14V5.500M4.500 8.500L8 5l3.500 3.500M2.500 2h11",
  cluster: "M3 2h10v4.500H3ZM3 9.500h10V14H3ZM5.500 4.250h.1M5.500 11.750h.1",
  sql: "M13 3.750c0 1-2.250 1.750-5 1.750S3 4.750 3 3.750S5.250 2 8 2s5 .750 5 1.750ZM3 3.750v8.500c0 1 2.250 1.750 5 1.750s5-.750 5-1.750v-8.500M3 8c0 1 2.250 1.750 5 1.750S13 9 13 8",
  docs: "M8 4C6.500 3 4.500 2.750 2 3v9.500c2.500-.250 4.500 0 6 1c1.500-1 3.500-1.250 6-1V3c-2.500-.250-4.500 0-6 1ZM8 4v9.500",
  settings: "M2 4.500h5M11 4.500h3M2 11.500h3M9 11.500h5M9 2.750v3.500M7 9.750v3.500",
  search: "M7 2a5 5 0 1 1 0 10a5 5 0 0 1 0-10ZM10.750 10.750L14 14",
  copy: "M5.500 5.500h8v8h-8ZM10.500 5.500v-3h-8v8h3",
  more: "M3.500 8h.1M8 8h.1M12.500 8h.1",
  close: "M3.500 3.500l9 9M12.500 3.500l-9 9",
  down: "M4 6l4 4l4-4",
  right: "M6 4l4 4l-4 4",
  step: "M8 5.500a2.500 2.500 0 1 1 0 5a2.500 2.500 0 0 1 0-5Z",
  call: "M2.500 13.500L13 3M6 3h7v7",
  send: "M2 8h11M9 4l4 4l-4 4",
  state: "M3 3h10v10H3ZM3 6.500h10",
  promise: "M8 1.750v3M8 11.250v3M1.750 8h3M11.250 8h3M8 6.250a1.750 1.750 0 1 1 0 3.500a1.750 1.750 0 0 1 0-3.500Z",
  input: "M2 8h8M6.500 4.500L10 8l-3.500 3.500M13.500 2.500v11",
  output: "M2.500 2.500v11M6 8h8M10.500 4.500L14 8l-3.500 3.500",
  link: "M6.500 3.500H3v9.500h9.500V9.500M9 2.500h4.500V7M13 3L7.500 8.500",
  live: "M8 6.500a1.500 1.500 0 1 1 0 3a1.500 1.500 0 0 1 0-3ZM4.500 4.500a5 5 0 0 0 0 7M11.500 4.500a5 5 0 0 1 0 7",
};

/**
 * A decorative icon. It is hidden from screen readers, so it must accompany equivalent text.
 * @param {{ name: string, class?: string }} props
 */
export function Icon({ name, class: look = "" }) {
  return html`<svg class=${`icon ${look}`} viewBox="0 0 16 16" aria-hidden="true"><path d=${PATHS[name] ?? PATHS.step} /></svg>`;
}
