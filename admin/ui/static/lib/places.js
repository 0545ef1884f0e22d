// Maps search results to the pages that show them.

import { encodeLabel } from "./filters.js";

/** @typedef {{ kind: string, name: string, service?: string, key?: string, handler?: string, invocation?: any }} Hit */
/** @typedef {{ icon: string, parts: (hit: Hit) => string[], query?: (hit: Hit) => Record<string, string> }} Place */

/**
 * Links to a list filtered by name, for resources that have no detail page.
 * @param {string} page @returns {Place}
 */
const listed = (page) => ({ icon: page, parts: () => [page], query: ({ name }) => ({ find: name }) });

/** The icon and destination for each kind of result. @type {Record<string, Place>} */
export const PLACES = {
  "error-code": { icon: "invocations", parts: () => ["invocations"], query: ({ name }) => ({ error: name }) },
  label: { icon: "invocations", parts: () => ["invocations"], query: ({ name }) => ({ label: encodeLabel(name) }) },
  manual: { icon: "docs", parts: ({ name }) => ["docs", "errors", name] },
  object: { icon: "objects", parts: ({ service = "", key = "" }) => ["objects", service, key] },
  service: { icon: "services", parts: ({ name }) => ["services", name] },
  handler: { icon: "services", parts: ({ service = "", handler = "" }) => ["services", service, handler] },
  deployment: { icon: "deployments", parts: ({ name }) => ["deployments", name] },
  schedule: { icon: "schedules", parts: ({ name }) => ["schedules", name] },
  stream: { icon: "streams", parts: ({ name }) => ["streams", "of", name] },
  "stream-subscription": { icon: "streams", parts: ({ name }) => ["streams", "subscriptions", name] },
  node: { icon: "cluster", parts: ({ name }) => ["cluster", "nodes", name] },
  hook: listed("hooks"),
  webhook: listed("hooks"),
  limit: listed("limits"),
  pool: listed("limits"),
  subscription: listed("sources"),
  "kafka-cluster": listed("sources"),
  database: listed("sources"),
};

/**
 * Returns a result's destination. Awakeables and idempotency keys link to their invocation.
 * @param {Hit} hit @returns {Place}
 */
export const placeOf = (hit) =>
  hit.invocation ? { icon: "invocations", parts: () => ["invocations", hit.invocation.id] } : PLACES[hit.kind];

/**
 * Returns the filter for a result that matched `Service/key` or `Service/key/handler`, or null for any other.
 * @param {Hit} hit @returns {Record<string, string> | null}
 */
export const targetFilter = ({ name, service = "", key, handler }) =>
  key === undefined || key === name ? null : { service, key, ...(handler && { handler }) };
