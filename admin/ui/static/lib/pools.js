// Arranges scopes, shared pools and limit keys in a tree, and describes their limits.

/** @typedef {{ pool: string, running: number, waiting: number, limit?: number, rule?: string, waits_for?: string, next_at?: string }} Pool */

/**
 * Places each pool's children below it, preserving the order of the top-level pools.
 * @param {Pool[]} pools
 * @returns {(Pool & { name: string, depth: number })[]}
 */
export function treeOf(pools) {
  const byScope = Object.groupBy(pools, ({ pool }) => pool.split("/")[0]);
  const order = [...new Set(pools.map(({ pool }) => pool.split("/")[0]))];
  return order.flatMap((scope) => (byScope[scope] ?? []).toSorted((one, other) => (one.pool < other.pool ? -1 : 1))).map((each) => {
    const names = each.pool.split("/");
    return { ...each, name: names[names.length - 1], depth: names.length - 1 };
  });
}

/**
 * Describes what a pool's calls are waiting for. Returns "" if it isn't a limit but, for example,
 * an object's lock.
 * @param {Pool} pool @returns {string}
 */
export function reasonOf({ pool, waits_for: full, next_at: nextAt }) {
  if (!full) return "";
  const name = full === pool ? "" : ` in ${full}`;
  return nextAt ? `the rate limit${name}` : `a free slot${name}`;
}

/**
 * Describes a rule's settings other than its concurrency limit.
 * @param {{ rate?: string, burst?: number, queue?: number, weight?: number, rank?: number, idle?: string }} rule @returns {string}
 */
export function termsOf({ rate, burst, queue, weight, rank, idle }) {
  return [
    rate && `${rate.replace("/", " starts per ")}${burst ? `, burst of ${burst}` : ""}`,
    queue !== undefined && (queue === 0 ? "no queueing" : `queue limit ${queue}`),
    weight && `weight ${weight}`,
    rank !== undefined && rank !== 50 && `rank ${rank}`,
    idle && `suspends waiting attempts after ${idle}`,
  ].filter(Boolean).join("; ");
}
