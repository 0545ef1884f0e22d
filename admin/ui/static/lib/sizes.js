// Sizes and counts as people read them. Pure.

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

/** A number with separators: 12,431. Browsers would take 40 ms to load their formats. @param {number} count @returns {string} */
export function grouped(count) {
  const [whole, ...decimals] = String(Math.round(count * 1000) / 1000).split(".");
  return [whole.replace(/\B(?=(\d{3})+$)/g, ","), ...decimals].join(".");
}

/** A count with its noun: "1 call", "3 calls". @param {number} count @param {string} noun @param {string} [plural] @returns {string} */
export const counted = (count, noun, plural = `${noun}s`) => `${grouped(count)} ${count === 1 ? noun : plural}`;

/** Some names, and how many others there are. @param {string[]} names @param {number} [max] @returns {string} */
export const someOf = (names, max = 6) =>
  names.length <= max + 1 ? names.join(", ") : `${names.slice(0, max).join(", ")} and ${grouped(names.length - max)} more`;
