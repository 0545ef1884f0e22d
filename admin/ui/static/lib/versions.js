// Tells a new version of a program from the same code started with `--only`.

const VERSION = "perdure.program-version";

/**
 * Returns a deployment's version without the services that `--only` appends, as in "1a2b+Gpu".
 * A long list of services ends with a hash. Any other suffix is the user's own, as in "1.0+build5".
 * @param {any} deployment @returns {string}
 */
function codeOf({ metadata, services }) {
  const [, code, suffix] = /^(.*)\+(.*)$/.exec(metadata?.[VERSION]) ?? [];
  const isSelection = suffix && (/~[0-9a-f]{12}$/.test(suffix) || services.every((/** @type {any} */ { name }) => suffix.split(",").includes(name)));
  return isSelection ? code : metadata?.[VERSION];
}

/** Whether two deployments serve different selections of the same code. @param {any} one @param {any} other */
export const areSiblings = (one, other) =>
  one.metadata?.[VERSION] !== other.metadata?.[VERSION] && one.metadata?.["perdure.program"] === other.metadata?.["perdure.program"] && codeOf(one) === codeOf(other);
