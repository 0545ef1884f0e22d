// Escaping for path segments that browsers or proxies would alter. Browsers remove `.` and `..`,
// even if they are percent-encoded, and some proxies decode `%2F`.

/**
 * Encodes a path segment. `..` becomes `~..`, `~..` becomes `~~..`, and slashes are double-encoded.
 * @param {string} part @returns {string}
 */
export const encodePart = (part) =>
  encodeURIComponent(part.replace(/^(~*\.{1,2})$/, "~$1").replace(/%(?=25|2F)/g, "%25").replaceAll("/", "%2F"));

/** Decodes a path segment that `encodePart` produced. @param {string} text @returns {string} */
export function decodePart(text) {
  try {
    return decodeURIComponent(text).replace(/%(25|2F)/g, decodeURIComponent).replace(/^~(~*\.{1,2})$/, "$1");
  } catch {
    return text; // A hand-typed URL may have invalid escapes.
  }
}

/**
 * Moves a key of `.` or `..` to the query string, since browsers would drop it from the path.
 * @param {string} target @returns {string}
 */
export function withKeptKey(target) {
  const [path, ...query] = target.split("?");
  const found = /^(.*\/)(\.{1,2})(\/.*|)$/.exec(path);
  return found ? `${found[1]}${found[3]}?${[`key=${found[2]}`, ...query].join("&")}` : target;
}
