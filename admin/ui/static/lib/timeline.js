// The timeline's scale and viewport. Long gaps are compressed so that short steps stay visible.

const SHARE_MAX = 0.4;
const FEW = 1.2; // Raises the cap if there are too few intervals to fill the width.
const ROUNDS = 80;

/** @typedef {{ from: number, to: number, start: number, end: number, isSqueezed: boolean }} Stretch
 *   `start` and `end` are positions from 0 to 1. */

/**
 * Builds a piecewise linear scale from timestamps, capping each interval's share of the width.
 * @param {number[]} moments @param {boolean} [isToScale]  Disables compression.
 * @returns {Stretch[]}
 */
export function stretches(moments, isToScale = false) {
  const sorted = [...new Set(moments)].sort((one, other) => one - other);
  const lengths = sorted.slice(1).map((at, index) => at - sorted[index]);
  let cap = Infinity;
  if (lengths.length > 1 && !isToScale) {
    for (let round = 0; round < ROUNDS; round += 1) {
      const total = lengths.reduce((sum, length) => sum + Math.min(length, cap), 0);
      cap = Math.max(Math.max(SHARE_MAX, FEW / lengths.length) * total, 1);
    }
  }
  const total = lengths.reduce((sum, length) => sum + Math.min(length, cap), 0) || 1;
  let start = 0;
  return lengths.map((length, index) => {
    const end = start + Math.min(length, cap) / total;
    const stretch = { from: sorted[index], to: sorted[index + 1], start, end, isSqueezed: length > cap * 1.5 };
    start = end;
    return stretch;
  });
}

/**
 * Converts a timestamp to a position between 0 and 1.
 * @param {Stretch[]} scale @param {number} at @returns {number}
 */
export function placeOf(scale, at) {
  let low = 0;
  let high = scale.length - 1;
  while (low < high) {
    const middle = (low + high) >> 1;
    if (scale[middle].to < at) low = middle + 1;
    else high = middle;
  }
  const found = scale[low];
  if (!found) return 0;
  const share = found.to === found.from ? 0 : (at - found.from) / (found.to - found.from);
  return found.start + Math.min(Math.max(share, 0), 1) * (found.end - found.start);
}

/**
 * Converts a position to a timestamp.
 * @param {Stretch[]} scale @param {number} place @returns {number}
 */
export function momentAt(scale, place) {
  const found = scale.find(({ end }) => end >= place) ?? scale[scale.length - 1];
  if (!found) return 0;
  const share = found.end === found.start ? 0 : (place - found.start) / (found.end - found.start);
  return found.from + share * (found.to - found.from);
}

/** @typedef {{ from: number, to: number }} View  The viewport, as positions from 0 to 1. */

/** @type {View} */
export const WHOLE = { from: 0, to: 1 };
const WIDTH_MIN = 0.0005;

/**
 * Returns a viewport with the given start and width, clamped to the timeline.
 * @param {number} place @param {number} width @returns {View}
 */
function beginning(place, width) {
  const from = Math.min(Math.max(place, 0), 1 - width);
  return { from, to: from + width };
}

/**
 * Scales a viewport's width by `factor`, keeping the position `around` fixed.
 * @param {View} view @param {number} factor @param {number} [around]  By default, the middle. @returns {View}
 */
export function zoomed(view, factor, around = (view.from + view.to) / 2) {
  const width = Math.min(Math.max((view.to - view.from) * factor, WIDTH_MIN), 1);
  return beginning(around - ((around - view.from) / (view.to - view.from)) * width, width);
}

/**
 * Pans a viewport by a fraction of its width.
 * @param {View} view @param {number} share @returns {View}
 */
export const moved = (view, share) => beginning(view.from + (view.to - view.from) * share, view.to - view.from);

/**
 * Returns an interval's CSS position within a viewport, or null if it is out of view.
 * @param {View} view @param {number} start @param {number} end @returns {{ left: string, width: string } | null}
 */
export function seen(view, start, end) {
  const [left, right] = [start, end].map((place) => (place - view.from) / (view.to - view.from));
  if (right < 0 || left > 1) return null;
  const [first, last] = [Math.max(left, 0), Math.min(right, 1)];
  return { left: `${first * 100}%`, width: `${(last - first) * 100}%` };
}
