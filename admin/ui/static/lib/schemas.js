// Generates example inputs from JSON schemas, and code snippets that call a handler.

const DEPTH_MAX = 6;
/** @type {Record<string, string>} */
const FORMATS = {
  date: "2026-01-31",
  "date-time": "2026-01-31T12:00:00Z",
  time: "12:00:00",
  email: "anna@example.com",
  uuid: "00000000-0000-4000-8000-000000000000",
  uri: "https://example.com/",
};

/**
 * Returns an example with the schema's structure. It may not satisfy every constraint.
 * @param {any} schema
 * @returns {unknown}
 */
export const example = (schema) => value(schema, schema, 0);

/** @param {any} schema @param {any} root @param {number} depth @returns {unknown} */
function value(schema, root, depth) {
  if (schema === null || typeof schema !== "object" || depth > DEPTH_MAX) return null;
  if (typeof schema.$ref === "string") return value(resolve(root, schema.$ref), root, depth + 1);
  if (schema.default !== undefined) return schema.default;
  if (schema.const !== undefined) return schema.const;
  const [given] = schema.examples ?? schema.enum ?? [];
  if (given !== undefined) return given;
  const options = schema.anyOf ?? schema.oneOf;
  if (options) return value(options.find((/** @type {any} */ each) => each.type !== "null") ?? options[0], root, depth + 1);
  if (schema.allOf) return Object.assign({}, ...schema.allOf.map((/** @type {any} */ each) => value(each, root, depth + 1)));
  const type = Array.isArray(schema.type) ? schema.type.find((/** @type {string} */ each) => each !== "null") : schema.type;
  switch (type ?? (schema.properties ? "object" : "")) {
    case "object": {
      const wanted = Object.entries(schema.properties ?? {});
      return Object.fromEntries(wanted.map(([name, child]) => [name, value(child, root, depth + 1)]));
    }
    case "array":
      return schema.items ? [value(schema.items, root, depth + 1)] : [];
    case "string":
      return FORMATS[schema.format] ?? "";
    case "integer":
    case "number":
      return schema.minimum ?? 0;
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
