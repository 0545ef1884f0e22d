// Virtual scrolling for long tables. Chunks far from the viewport are replaced with spacers.

import { useEffect, useMemo, useRef, useState } from "../vendor/libraries.js";
import { html } from "./html.js";

const NEAR = "1000px 0px";
const ROW_PX = 38;

/** @param {{ rows: any[], columns: number, isShort: boolean, isPinned?: boolean, input: any, children: (row: any) => any }} props
 *   `isShort` renders the rows immediately, and `isPinned` keeps them rendered off screen.
 *   `input` holds any other values that the rows depend on. */
export function Chunk({ rows, columns, isShort, isPinned, input, children }) {
  const body = useRef(/** @type {HTMLElement | null} */ (null));
  const [isInReach, setNear] = useState(isShort);
  const isNear = isInReach || isPinned;
  const height = useRef(0);
  useEffect(() => {
    const observer = new IntersectionObserver((changes) => {
      const { isIntersecting, boundingClientRect } = changes[changes.length - 1];
      if (!isIntersecting) height.current = boundingClientRect.height;
      setNear(isIntersecting);
    }, { rootMargin: NEAR });
    if (body.current) observer.observe(body.current);
    return () => observer.disconnect();
  }, []);
  const drawn = useMemo(() => isNear && rows.map(children), [isNear, rows, input]);
  return html`<tbody ref=${body}>${isNear
    ? drawn
    : html`<tr class="unseen"><td colspan=${columns} style=${{ height: `${height.current || rows.length * ROW_PX}px` }}></td></tr>`}</tbody>`;
}
