// The `html` template tag, which creates Preact elements without a build step, and lazy loading.

import { h, htm, useEffect, useState } from "../vendor/libraries.js";

export const html = htm.bind(h);

/**
 * Returns a component that imports its implementation on first render, for example for a dialog.
 * @param {() => Promise<any>} load
 * @param {string} name
 * @returns {(props: any) => any}
 */
export function lazy(load, name) {
  /** @type {any} */
  let Loaded = null;
  return function Lazy(props) {
    const [, show] = useState(false);
    useEffect(() => {
      if (!Loaded) load().then((module) => {
        Loaded = module[name];
        show(true);
      });
    }, []);
    return Loaded && html`<${Loaded} ...${props} />`;
  };
}
