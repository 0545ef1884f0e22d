// An invocation's timeline, which can be zoomed with the keyboard, the wheel or a pinch.

import { useEffect, useRef, useState } from "../vendor/libraries.js";
import { momentAt, moved, placeOf, seen, WHOLE, zoomed } from "../lib/timeline.js";
import { clock, duration, roughly } from "../lib/times.js";
import { html } from "./html.js";
import { now, zone } from "./settings.js";

/** @typedef {import("../lib/steps.js").Phase} Phase
 * @typedef {import("../lib/timeline.js").Stretch[]} Scale
 * @typedef {import("../lib/timeline.js").View} View */

export const PHASES = new Map([
  ["turn", "queued"], ["work", "worked"], ["failed", "failed"],
  ["waiting", "waited"], ["back_off", "backing off"], ["paused", "paused"], ["interrupted", "interrupted"],
]);
const STEP = 1.5;
const WHEEL = 0.002;
const DRAWN_MIN = 0.01;
const BRIEF_MS = 10_000;
const LABEL_MIN = 0.16;

/** Draws each phase as a block. @param {{ phases: Phase[], scale: Scale, view: View }} props */
export function Phases({ phases, scale, view }) {
  return phases.map(({ kind, began, ended }) => {
    const place = seen(view, placeOf(scale, began), placeOf(scale, ended));
    return place && html`<span class=${`phase-${kind}`} style=${place} title=${`${PHASES.get(kind)} ${duration(ended - began)}`}></span>`;
  });
}

/**
 * Manages the timeline's viewport, and handles zoom gestures within an element.
 * @returns {{ view: View, show: (view: View) => void, area: { current: any } }}
 */
export function useZoom() {
  const [view, show] = useState(WHOLE);
  const area = useRef(/** @type {HTMLElement | null} */ (null));
  useEffect(() => {
    const element = area.current;
    if (!element) return undefined;
    /** @type {Map<number, number>} */
    const fingers = new Map();
    /**
     * Returns the pointer's position along the track, from 0 to 1.
     * @param {{ clientX: number, target: any }} event
     */
    const shareOf = ({ clientX, target }) => {
      const track = target.closest?.(".bars")?.querySelector(".track");
      if (!track) return null;
      const { left, width } = track.getBoundingClientRect();
      return (clientX - left) / width;
    };
    /** @param {number} factor @param {number} share */
    const zoom = (factor, share) => show((former) => zoomed(former, factor, former.from + share * (former.to - former.from)));
    const onWheel = (/** @type {WheelEvent} */ event) => {
      const share = shareOf(event);
      const isStrip = /** @type {Element} */ (event.target).closest(".strip");
      if (share === null || !(event.ctrlKey || isStrip)) return;
      event.preventDefault(); // the browser would zoom or scroll the page
      if (Math.abs(event.deltaX) > Math.abs(event.deltaY)) show((former) => moved(former, event.deltaX * WHEEL));
      else zoom(Math.exp(event.deltaY * (event.ctrlKey ? 5 : 1) * WHEEL), share);
    };
    const onMove = (/** @type {PointerEvent} */ event) => {
      if (!fingers.has(event.pointerId)) return;
      const before = [...fingers.values()];
      fingers.set(event.pointerId, event.clientX);
      const after = [...fingers.values()];
      const share = shareOf(event);
      if (after.length === 2 && share !== null) {
        const [wide, narrow] = [after, before].map(([one, other]) => Math.max(Math.abs(one - other), 1));
        zoom(narrow / wide, share);
      }
    };
    const onDown = (/** @type {PointerEvent} */ event) => event.pointerType === "touch" && shareOf(event) !== null && fingers.set(event.pointerId, event.clientX);
    const onUp = (/** @type {PointerEvent} */ event) => fingers.delete(event.pointerId);
    element.addEventListener("wheel", onWheel, { passive: false });
    element.addEventListener("pointerdown", onDown);
    element.addEventListener("pointermove", onMove);
    for (const name of ["pointerup", "pointercancel"]) element.addEventListener(name, /** @type {any} */ (onUp));
    return () => {
      element.removeEventListener("wheel", onWheel);
      element.removeEventListener("pointerdown", onDown);
      element.removeEventListener("pointermove", onMove);
      for (const name of ["pointerup", "pointercancel"]) element.removeEventListener(name, /** @type {any} */ (onUp));
    };
  }, []);
  return { view, show, area };
}

/**
 * A minimap of the entire timeline that highlights the viewport. Dragging selects a new range.
 * @param {{ phases: Phase[], scale: Scale, view: View, show: (view: View) => void }} props
 */
export function Strip({ phases, scale, view, show }) {
  const [drag, setDrag] = useState(/** @type {View | null} */ (null));
  const isWhole = view.from === 0 && view.to === 1;
  const time = (/** @type {number} */ place) => clock(momentAt(scale, place), now.peek(), zone());

  /** @param {KeyboardEvent} event */
  function onKey(event) {
    const next = {
      "+": () => zoomed(view, 1 / STEP), "=": () => zoomed(view, 1 / STEP), "-": () => zoomed(view, STEP),
      ArrowLeft: () => moved(view, -0.25), ArrowRight: () => moved(view, 0.25), Home: () => WHOLE, 0: () => WHOLE,
    }[event.key];
    if (!next) return;
    event.preventDefault();
    show(next());
  }

  const place = (/** @type {any} */ event) => {
    const { left, width } = event.currentTarget.getBoundingClientRect();
    return Math.min(Math.max((event.clientX - left) / width, 0), 1);
  };
  const window = drag ? { from: Math.min(drag.from, drag.to), to: Math.max(drag.from, drag.to) } : view;
  const shown = seen(WHOLE, window.from, window.to);
  return html`<div class="strip" tabindex="0" role="slider" aria-label="Visible time range" aria-valuemin="0" aria-valuemax="100"
      aria-valuenow=${Math.round(view.from * 100)} aria-valuetext=${isWhole ? "full range" : `${time(view.from)} to ${time(view.to)}`}
      title="Drag to select a range. Use + and − to zoom, the arrow keys to pan, and 0 to reset."
      onKeyDown=${onKey} onDblClick=${() => show(WHOLE)}
      onPointerDown=${(/** @type {any} */ event) => {
        if (event.pointerType === "touch") return;
        event.currentTarget.setPointerCapture(event.pointerId);
        setDrag({ from: place(event), to: place(event) });
      }}
      onPointerMove=${(/** @type {any} */ event) => drag && setDrag({ ...drag, to: place(event) })}
      onPointerUp=${() => {
        setDrag(null);
        if (drag && window.to - window.from > DRAWN_MIN) show(window);
      }}>
    <span class="track"><${Phases} phases=${phases} scale=${scale} view=${WHOLE} />
      ${scale.filter(({ isSqueezed, start, end }) => isSqueezed && end - start > LABEL_MIN).map(({ from, to, start, end }) => html`<span class="pause" style=${seen(WHOLE, start, end)}><b>${to - from < BRIEF_MS ? duration(to - from) : roughly(to - from)}</b></span>`)}
      ${(drag || !isWhole) && html`<span class="window" style=${shown}></span>`}</span>
    <span class="axis"><span>${time(view.from)}</span><span>${time(view.to)}</span></span>
  </div>`;
}
