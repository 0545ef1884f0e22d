// The resize handle in a column header. Widths are saved in local storage.

import { useRef } from "../vendor/libraries.js";
import { html } from "./html.js";
import { choose, settings } from "./settings.js";

const LEAST = 64;
const MOST = 1200;
const STEP = 16;

/** @param {{ name: string, title: string }} props */
export function WidthHandle({ name, title }) {
  const drag = useRef({ x: 0, width: 0 });
  const width = settings.value.widths[name];

  /** @param {number | null} wanted  Null restores the default width. */
  function set(wanted) {
    const { [name]: _, ...others } = settings.peek().widths;
    choose({ widths: wanted === null ? others : { ...others, [name]: Math.min(Math.max(Math.round(wanted), LEAST), MOST) } });
  }

  const widthOf = (/** @type {any} */ event) => event.currentTarget.parentElement.offsetWidth;
  return html`<span class="width-handle" role="separator" tabindex="0" aria-orientation="vertical" aria-label=${`Width of ${title}`}
    aria-valuemin=${LEAST} aria-valuemax=${MOST} aria-valuenow=${width ?? LEAST} aria-valuetext=${width ? `${width} pixels` : "default"}
    title="Drag to resize, double-click to reset"
    onDblClick=${() => set(null)}
    onKeyDown=${(/** @type {KeyboardEvent} */ event) => {
      if (event.key !== "ArrowLeft" && event.key !== "ArrowRight") return;
      event.preventDefault();
      set(widthOf(event) + (event.key === "ArrowLeft" ? -STEP : STEP));
    }}
    onPointerDown=${(/** @type {any} */ event) => {
      event.currentTarget.setPointerCapture(event.pointerId);
      drag.current = { x: event.clientX, width: widthOf(event) };
    }}
    onPointerMove=${(/** @type {any} */ event) => {
      const { x, width: before } = drag.current;
      if (event.currentTarget.hasPointerCapture(event.pointerId) && event.clientX !== x) set(before + event.clientX - x);
    }}></span>`;
}
