// Generates example inputs from JSON schemas, and code snippets that call a handler.

const DEPTH_MAX = 6;
/** @type {Record<string, string>} */
const FORMATS = {
  date: "2026-01-31",
  "date-time": "2026-01-31T12:00:00Z",
  time: "12:00:00",
  duration: "PT1H",
  decimal: "0",
  email: "anna@example.com",
  uuid: "00000000-0000-4000-8000-000000000000",
  uri: "https://example.com/",
};

/** Generates a random idempotency key. `randomUUID` is unavailable over plain HTTP. */
export const freshKey = () => [...crypto.getRandomValues(new Uint8Array(12))].map((each) => each.toString(16).padStart(2, "0")).join("");

/**
 * Returns an example with the schema's structure. It may not satisfy every constraint.
 * @param {any} schema
 * @param {any} [outline]  The Python SDK's outline of the same type. Only that marks every datetime.
 * @returns {unknown}
 */
export const example = (schema, outline) => value(schema, outline, schema, 0);

/** Returns the example input of a handler from the admin API, as text. @param {any} handler */
export function exampleInput({ input_json_schema: schema, metadata = {}, has_default_input: hasDefault }) {
  if (!schema || hasDefault) return "";
  return JSON.stringify(example(schema, JSON.parse(metadata["perdure.input-outlines"] ?? "[]")[0]?.body), null, 2);
}

/** @param {any} schema @param {any} outline @param {any} root @param {number} depth @returns {unknown} */
function value(schema, outline, root, depth) {
  if (schema === null || typeof schema !== "object" || depth > DEPTH_MAX) return null;
  if (outline?.type === "nullable") return value(schema, outline.schema, root, depth);
  const inner = (/** @type {any} */ child, part = outline) => value(child, part, root, depth + 1);
  if (schema.default !== undefined) return schema.default;
  if (typeof schema.$ref === "string") return inner(resolve(root, schema.$ref));
  if (schema.const !== undefined) return schema.const;
  const [given] = schema.examples ?? schema.enum ?? [];
  if (given !== undefined) return given;
  const options = schema.anyOf ?? schema.oneOf;
  if (options) return inner(options.find((/** @type {any} */ each) => each.type !== "null") ?? options[0]);
  if (schema.allOf) return Object.assign({}, ...schema.allOf.map((/** @type {any} */ each) => inner(each)));
  const type = Array.isArray(schema.type) ? schema.type.find((/** @type {string} */ each) => each !== "null") : schema.type;
  switch (type ?? (schema.properties ? "object" : "")) {
    case "object": {
      // An invented value for an optional field would override a default that the schema doesn't show.
      const isOptional = (/** @type {string} */ name) => schema.required?.includes(name) === false || outline?.fields?.[name]?.required === false;
      const wanted = Object.entries(schema.properties ?? {}).filter(([name, child]) => !isOptional(name) || child.default !== undefined || child.examples);
      return Object.fromEntries(wanted.map(([name, child]) => [name, inner(child, outline?.fields?.[name]?.schema ?? null)]));
    }
    case "array":
      if (schema.prefixItems) return schema.prefixItems.map((/** @type {any} */ each, /** @type {number} */ at) => inner(each, outline?.items_schema?.[at] ?? null));
      return schema.items ? [inner(schema.items, outline?.items_schema ?? null)] : [];
    case "string":
      return FORMATS[schema.format ?? outline?.type.replace("datetime", "date-time")] ?? "";
    case "integer":
    case "number":
      return schema.minimum ?? (schema.exclusiveMinimum ?? -1) + 1;
    case "boolean":
      return false;
    default:
      return null;
  }
}

/** @param {any} root @param {string} reference */
function resolve(root, reference) {
  const names = reference.replace(/^#\/?/, "").split("/").filter(Boolean);
  return names.reduce((found, name) => found?.[name.replaceAll("~1", "/").replaceAll("~0", "~")], root);
}

/**
 * Formats a call as a curl command.
 * @param {string} url @param {string} body @param {Record<string, string>} headers
 */
export function curl(url, body, headers) {
  const quote = (/** @type {string} */ text) => `'${text.replaceAll("'", `'\\''`)}'`;
  const lines = [`curl ${quote(url)}`, ...Object.entries(headers).map(([name, value]) => `-H ${quote(`${name}: ${value}`)}`)];
  lines.push(body ? `--json ${quote(body)}` : "-X POST");
  return lines.join(" \\\n  ");
}

/**
 * Formats a call as Python and TypeScript code without dependencies. A JSON string is a valid
 * literal in both languages.
 * @param {string} url @param {string} body @param {Record<string, string>} headers
 */
export function programs(url, body, headers) {
  const all = JSON.stringify({ ...headers, ...(body && { "content-type": "application/json" }) });
  const text = JSON.stringify(body);
  return {
    Python: `from urllib.request import Request, urlopen

request = Request(${JSON.stringify(url)}, ${text}.encode(), ${all}, method="POST")
print(urlopen(request).read().decode())`,
    TypeScript: `const response = await fetch(${JSON.stringify(url)}, { method: "POST", headers: ${all}, body: ${text} });
console.log(await response.text());`,
  };
}
