// Text summaries of the cluster's status.

/**
 * Returns a problem's first clause, capitalized unless it may start with a node name.
 * @param {string} what
 */
export const headline = (what) => what.split(/[:;] /)[0].replace(/^(the|a|an|only|no|nodes) /, (word) => word[0].toUpperCase() + word.slice(1));

/**
 * Returns the problems that mention a node.
 * @template {{ what: string }} Problem
 * @param {Problem[]} problems @param {string} name @returns {Problem[]}
 */
export const concerning = (problems, name) => problems.filter(({ what }) => what.match(/[\w-]+(?:\.[\w-]+)*/g)?.includes(name));

/**
 * Summarizes a node's role, such as "leads 3 partitions and follows 5".
 * @param {any} node  A node from the admin API. @returns {string}
 */
export function verdict({ state, worker, is_disk_unfit: isDiskUnfit, leads, holds }) {
  if (state !== "alive") return `is ${state.replace("_", " ")}`;
  if (isDiskUnfit) return "can't write to its disk";
  const work = `leads ${leads} ${leads === 1 ? "partition" : "partitions"}${holds > leads ? ` and follows ${holds - leads}` : ""}`;
  return worker === "active" ? work : `is ${worker === "draining" ? "draining" : "out of service"}, and ${work}`;
}

/** What a replica does in each role other than following. */
const ROLES = new Map([["gone", "down"], ["unknown", "not reporting"], ["absent", "waiting for tables"], ["candidate", "taking over"]]);

/**
 * Describes a partition's replica, and whether it can be chosen as the leader.
 * @param {{ leader: string | null }} part @param {{ node: string, role: string, is_coming: boolean }} replica
 */
export function roleOf({ leader }, { node, role, is_coming: isComing }) {
  const text = role !== "gone" && node === leader ? "leads" : role !== "gone" && isComing ? "copying tables" : ROLES.get(role) ?? "follows";
  return { text, canLead: text === "leads" || text === "follows" };
}

/** Says what draining a node leads to. @param {{ name: string, state: string }} node */
export const drainQuestion = ({ name, state }) => state === "dead"
  ? `Draining ${name} is the first step in removing it permanently. A drained node gets no work, even after a restart, until you undrain it. To keep the node, start it instead.`
  : `The partitions, tables and logs of ${name} will move to other nodes, after which you can stop it. You can undrain it at any time.`;
