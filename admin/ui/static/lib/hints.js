// Topic matching and throttling for hints, which are the node's change notifications.

const SOON_MS = 1000;
// Lists and totals change constantly on a busy node, so they are refreshed less often. The node
// caches totals for two seconds, so they need one more refresh after the last hint.
const TOTALS_MS = 2500;
export const TOTALS_OFTEN_MS = 5000;

/**
 * Whether a hint matches any of the topics.
 * @param {{ topic: string, name?: string }} hint @param {string[]} topics
 */
export const concerns = ({ topic, name }, topics) => topic === "reset" || topics.includes(name ? `${topic}:${name}` : topic);

/** Whether any of the topics changes with every invocation. @param {string} topics  A comma-separated list. */
export const hasTotals = (topics) => /overview|service/.test(topics);

/**
 * Returns the minimum delay between a fetch and the refresh that a hint triggers.
 * @param {string} topics
 * @param {number} former  The previous delay.
 * @param {number} elapsed  The time since the previous fetch.
 */
export const pauseAfter = (topics, former, elapsed) => (!hasTotals(topics) ? SOON_MS : elapsed < 2 * former ? TOTALS_OFTEN_MS : TOTALS_MS);
