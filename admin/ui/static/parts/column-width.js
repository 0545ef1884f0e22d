// The resize handle in a column header.

import { useRef } from "../vendor/libraries.js";
import { WIDTH_MAX, WIDTH_MIN, clampWidth } from "../lib/layouts.js";
import { html } from "./html.js";

const STEP = 16;

/** @typedef {(name: string, width: number | null, isDragging?: boolean) => void} OnResize  A null width restores the default. */

/** @param {{ name: string, title: string, width?: number, onResize: OnResize }} props */
export function WidthHandle({ name, title, width, onResize }) {
  const drag = useRef({ x: 0, before: 0, after: 0 });
  const widthOf = (/** @type {any} */ event) => event.currentTarget.parentElement.offsetWidth;
  return html`<span class="width-handle" role="separator" tabindex="0" aria-orientation="vertical" aria-label=${`Width of ${title}`}
    aria-valuemin=${WIDTH_MIN} aria-valuemax=${WIDTH_MAX} aria-valuenow=${width ?? WIDTH_MIN} aria-valuetext=${width ? `${width} pixels` : "default"}
    title="Drag to resize, double-click to reset"
    onDblClick=${() => onResize(name, null)}
    onKeyDown=${(/** @type {KeyboardEvent} */ event) => {
      if (event.key !== "ArrowLeft" && event.key !== "ArrowRight") return;
      event.preventDefault();
      onResize(name, clampWidth(widthOf(event) + (event.key === "ArrowLeft" ? -STEP : STEP)));
    }}
    onPointerDown=${(/** @type {any} */ event) => {
      event.currentTarget.setPointerCapture(event.pointerId);
      drag.current = { x: event.clientX, before: widthOf(event), after: 0 };
    }}
    onPointerMove=${(/** @type {any} */ event) => {
      const { x, before } = drag.current;
      if (!event.currentTarget.hasPointerCapture(event.pointerId) || event.clientX === x) return;
      drag.current.after = clampWidth(before + event.clientX - x);
      onResize(name, drag.current.after, true);
    }}
    onLostPointerCapture=${() => drag.current.after && onResize(name, drag.current.after)}></span>`;
}
