// Scopes, shared pools and their keys as a tree, and why calls wait in them. Pure.

/** @typedef {{ pool: string, running: number, waiting: number, limit?: number, rule?: string, waits_for?: string, next_at?: string }} Pool */

/** Puts the parts of a pool below it; the outermost stay in their order. @param {Pool[]} pools
 * @returns {(Pool & { name: string, depth: number })[]} */
export function treeOf(pools) {
  const byScope = Object.groupBy(pools, ({ pool }) => pool.split("/")[0]);
  const order = [...new Set(pools.map(({ pool }) => pool.split("/")[0]))];
  return order.flatMap((scope) => (byScope[scope] ?? []).toSorted((one, other) => (one.pool < other.pool ? -1 : 1))).map((each) => {
    const names = each.pool.split("/");
    return { ...each, name: names[names.length - 1], depth: names.length - 1 };
  });
}

/** Why calls wait in a pool, in words; empty if they wait for something else, such as their object.
 * @param {Pool} pool @returns {string} */
export function reasonOf({ pool, waits_for: full, next_at: nextAt }) {
  if (!full) return "";
  const name = full === pool ? "" : ` in ${full}`;
  return nextAt ? `the rate limit${name}` : `a free slot${name}`;
}

/** What a rule allows, in words, beside the number of calls at the same time.
 * @param {{ rate?: string, burst?: number, queue?: number, weight?: number, rank?: number, idle?: string }} rule @returns {string} */
export function termsOf({ rate, burst, queue, weight, rank, idle }) {
  return [
    rate && `${rate.replace("/", " starts per ")}${burst ? `, burst of ${burst}` : ""}`,
    queue !== undefined && (queue === 0 ? "no queueing" : `queue limit ${queue}`),
    weight && `weight ${weight}`,
    rank !== undefined && rank !== 50 && `rank ${rank}`,
    idle && `suspends waiting attempts after ${idle}`,
  ].filter(Boolean).join("; ");
}
