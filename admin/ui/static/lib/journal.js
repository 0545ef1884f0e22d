// Merges pages of a journal.

/**
 * Merges two ranges of entries, or returns null if there is a gap between them.
 * @param {any[]} one @param {any[]} other @returns {any[] | null}
 */
export function joined(one, other) {
  if (one.length === 0 || other.length === 0) return one.length ? one : other;
  const [first, second] = one[0].index <= other[0].index ? [one, other] : [other, one];
  const ahead = second[0].index - first[0].index;
  return ahead > first.length ? null : [...first.slice(0, ahead), ...second, ...first.slice(ahead + second.length)];
}
