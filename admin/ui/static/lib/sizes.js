// Human-readable sizes and counts.

const UNITS = ["KiB", "MiB", "GiB", "TiB"];

/** @param {number} size @returns {string} */
export function bytes(size) {
  if (size < 1024) return `${size} B`;
  let value = size;
  let unit = -1;
  while (value >= 1024 && unit < UNITS.length - 1) {
    value /= 1024;
    unit += 1;
  }
  return `${value < 10 ? value.toFixed(1) : Math.round(value)} ${UNITS[unit]}`;
}

/**
 * Adds thousands separators, as in 12,431. This avoids Intl, which takes 40 ms to load.
 * @param {number} count @returns {string}
 */
export function grouped(count) {
  const [whole, ...decimals] = String(Math.round(count * 1000) / 1000).split(".");
  return [whole.replace(/\B(?=(\d{3})+$)/g, ","), ...decimals].join(".");
}

/**
 * Formats a count with a singular or plural noun: "1 call", "3 calls".
 * @param {number} count @param {string} noun @param {string} [plural] @returns {string}
 */
export const counted = (count, noun, plural = `${noun}s`) => `${grouped(count)} ${count === 1 ? noun : plural}`;

/**
 * Lists the first few names, followed by "and N more".
 * @param {string[]} names @param {number} [max] @returns {string}
 */
export const someOf = (names, max = 6) =>
  names.length <= max + 1 ? names.join(", ") : `${names.slice(0, max).join(", ")} and ${grouped(names.length - max)} more`;
