// The filter syntax for invocations, such as `service:Checkout -handler:ping key:4711`.

import { range } from "./times.js";

/** Maps filter keywords to admin API parameters. `not` is used if the term starts with a minus. */
const WORDS = {
  status: { is: "status" },
  service: { is: "service", not: "not_service" },
  handler: { is: "handler", not: "not_handler" },
  key: { is: "key" },
  label: { is: "label" },
  error: { is: "error", not: "not_error" },
  deployment: { is: "deployment" },
  caller: { is: "caller" },
  result: { is: "result" },
  children: { is: "children" },
  saga: { is: "saga" },
  range: { is: "range" },
  after: { is: "created_after" },
  before: { is: "created_before" },
};
const isTime = (/** @type {string} */ text) => /^\d{4}-\d\d-\d\dT.+(Z|[+-]\d\d:\d\d)$/.test(text) && !Number.isNaN(Date.parse(text));
/** @type {Record<string, (value: string) => boolean>} */
const CHECKS = { range: (text) => range(text) !== null, created_after: isTime, created_before: isTime, label: (text) => text.indexOf("=") > 0, children: (text) => text === "hide", saga: (text) => text === "incomplete" };

/** Returns what separates a parameter's values. An error's text may contain commas. @param {string} parameter */
const separatorOf = (parameter) => (parameter === "not_error" ? "\n" : ",");

/** All parameters that a filter can set. */
export const PARAMETERS = Object.values(WORDS).flatMap((word) => Object.values(word));

/** @typedef {{ parameters: Record<string, string>, wrong: string[] }} Parsed */

/** Escapes `name=value` for the comma-separated `label` parameter. @param {string} text */
export const encodeLabel = (text) => text.replace(/[%,\s]/g, encodeURIComponent);
/** @param {string} text */
const decodeLabel = (text) => text.replace(/(%[0-9a-f]{2})+/gi, (run) => new URLSearchParams(`=${run}`).get("") ?? run);

/**
 * Parses a filter. Invalid terms are returned in `wrong`, and the valid ones still apply.
 * @param {string} text
 * @returns {Parsed}
 */
export function parseFilter(text) {
  /** @type {Parsed} */
  const found = { parameters: {}, wrong: [] };
  for (const [whole, minus, name, quoted, plain] of text.matchAll(/(-?)([a-z]+):(?:"((?:[^"\\]|\\.)*)"|(\S*))|\S+/g)) {
    const word = WORDS[/** @type {keyof typeof WORDS} */ (name)];
    const parameter = word && (minus ? /** @type {any} */ (word).not : word.is);
    const value = quoted === undefined ? plain : quoted.replace(/\\(.)/g, (_, escaped) => (escaped === "n" ? "\n" : escaped));
    const former = found.parameters[parameter];
    const isLabel = parameter === "label";
    if (!parameter || (!value && quoted === undefined) || (former !== undefined && !minus && !isLabel) || CHECKS[parameter]?.(value) === false) found.wrong.push(whole);
    else found.parameters[parameter] = [...(former === undefined ? [] : [former]), isLabel ? encodeLabel(value) : value].join(separatorOf(parameter));
  }
  return found;
}

/**
 * Separates the terms that misuse a keyword from plain text, such as `timed out` or `user:42`.
 * @param {string[]} wrong @returns {{ invalid: string[], plain: string }}
 */
export function splitPlain(wrong) {
  const invalid = wrong.filter((term) => Object.hasOwn(WORDS, /^-?([a-z]+):/.exec(term)?.[1] ?? ""));
  return { invalid, plain: wrong.filter((term) => !invalid.includes(term)).join(" ").replace(/^"([^"]*)"$/, "$1") };
}

/**
 * Formats parameters as filter text.
 * @param {Record<string, string>} parameters @returns {string}
 */
export function formatFilter(parameters) {
  const words = [];
  for (const [name, word] of Object.entries(WORDS)) {
    for (const [kind, parameter] of Object.entries(word)) {
      const value = parameters[parameter];
      if (value === undefined) continue;
      if (kind === "not") words.push(...value.split(separatorOf(parameter)).map((each) => `-${name}:${quote(each)}`));
      else if (name === "label") words.push(...value.split(",").map((each) => `label:${quote(decodeLabel(each))}`));
      else words.push(`${name}:${quote(value)}`);
    }
  }
  return words.join(" ");
}

/** Formats all parameters, including those that have no keyword. @param {Record<string, string>} parameters */
export const describeFilter = (parameters) =>
  Object.entries(parameters).map(([name, value]) => formatFilter({ [name]: value }) || `${name}:${quote(value)}`).join(" ");

/** Line feeds are escaped too, because a text field drops them. @param {string} value */
const quote = (value) => (/^[^\s"]+$/.test(value) ? value : `"${value.replace(/["\\]/g, "\\$&").replaceAll("\n", "\\n")}"`);

const ENDINGS = ["succeeded", "failed", "cancelled", "killed"];
const COMPLETIONS_MAX = 14;

/** @typedef {{ services: { name: string, handlers: { name: string }[] }[], deployments: { id: string }[] }} Registered */

/**
 * Returns completions for a filter's last term, each with the full text that it would produce.
 * @param {string} text @param {Registered} registered @returns {{ word: string, text: string }[]}
 */
export function completions(text, { services, deployments }) {
  const last = /(?:[^\s"]|"(?:[^"\\]|\\.)*"?)*$/.exec(text)?.[0] ?? "";
  const before = text.slice(0, text.length - last.length);
  const [, minus, name, begun] = /^(-?)([a-z]*)(?::"?([^"]*))?$/.exec(last) ?? ["", "", "", undefined];
  const { service } = parseFilter(before).parameters;
  /** @type {Record<string, string[]>} */
  const values = {
    status: ["scheduled", "pending", "ready", "running", "failing", "suspended", "paused", "completed"],
    service: services.map((each) => each.name),
    handler: services.filter((each) => !service || each.name === service).flatMap((each) => each.handlers.map((handler) => handler.name)),
    deployment: deployments.map(({ id }) => id),
    result: [...ENDINGS, "unresolved"],
    children: ["hide"],
    saga: ["incomplete"],
    range: ["5m", "1h", "24h", "7d"],
  };
  const names = Object.entries(WORDS).filter(([, word]) => !minus || "not" in word).map(([word]) => `${minus}${word}:`);
  const words = begun === undefined
    ? names.filter((word) => word.startsWith(last))
    : [...new Set(values[name])].filter((value) => value !== begun && value.toLowerCase().includes(begun.toLowerCase())).map((value) => `${minus}${name}:${value}`);
  return words.slice(0, COMPLETIONS_MAX).map((word) => ({ word, text: before + word + (begun === undefined ? "" : " ") }));
}

/** The bulk actions that apply to completed invocations. */
const AFTER_COMPLETION = ["continue", "retry", "restart-as-new", "purge"];

/**
 * Restricts a bulk action's filter to the invocations that its preview could have counted. An earlier bound is kept.
 * @param {Record<string, string>} filter @param {string} verb @param {string} previewedAt  The server's time of the preview.
 * @returns {Record<string, string>}
 */
export function boundedBy(filter, verb, previewedAt) {
  const bounded = { ...filter };
  for (const name of ["created_before", ...(AFTER_COMPLETION.includes(verb) ? ["completed_before"] : [])]) {
    if (!filter[name] || Date.parse(previewedAt) < Date.parse(filter[name])) bounded[name] = previewedAt;
  }
  return bounded;
}

/**
 * Adds a value to a comma-separated list of exclusions.
 * @param {string | null} excluded @param {string} value @returns {string}
 */
export const excluding = (excluded, value) => [...new Set([...(excluded ? excluded.split(",") : []), value])].join(",");
