// The columns and widths of the invocation list. A layout in the URL takes precedence over the
// user's own, but replaces it only once the user changes something.

import { useLayoutEffect, useState } from "../vendor/libraries.js";
import { layoutOf, withLayout } from "../lib/layouts.js";
import { go, place } from "./place.js";
import { choose, settings } from "./settings.js";

const currentLayout = () => layoutOf(place.value.query) ?? { columns: settings.value.columns, widths: settings.value.widths };

/** @param {import("../lib/layouts.js").Layout} layout */
function putInUrl(layout) {
  const { query } = place.value;
  const changed = String(withLayout(query, layout));
  if (changed !== String(query)) go(location.pathname + (changed && `?${changed}`), { replace: true });
}

/** @param {Partial<import("../lib/layouts.js").Layout>} changes */
function save(changes) {
  const layout = { ...currentLayout(), ...changes };
  choose(layout);
  putInUrl(layout);
}

/** @param {string} name @param {boolean} isShown */
export function showColumn(name, isShown) {
  const others = currentLayout().columns.filter((each) => each !== name);
  save({ columns: isShown ? [...others, name] : others });
}

/** Returns the current layout, and keeps it in the URL. */
export function useColumnLayout() {
  // A drag is saved only when it ends, because browsers limit how often the URL can change.
  const [dragged, setDragged] = useState(/** @type {Record<string, number>} */ ({}));
  const { columns, widths } = currentLayout();
  useLayoutEffect(() => {
    if (place.value.parts[0] === "invocations" && !place.value.parts[1]) putInUrl(currentLayout());
  }, [place.value]);

  /** @type {import("./column-width.js").OnResize} */
  function onResize(name, width, isDragging = false) {
    const changed = width === null ? {} : { [name]: width };
    const { [name]: _, ...others } = currentLayout().widths;
    setDragged(isDragging ? changed : {});
    if (!isDragging) save({ widths: { ...others, ...changed } });
  }

  return { columns, widths: { ...widths, ...dragged }, onResize };
}
