// Makes a double click, or a held Enter key, act once on every button of every page.

const BUTTON = "button, input[type=submit]";

/** @param {Event} event */
const isOnButton = ({ target }) => target instanceof Element && target.closest(BUTTON) !== null;

/** @param {Event} event */
function drop(event) {
  event.preventDefault();
  event.stopPropagation();
}

/** Installs the rule. It runs before any handler, so buttons need no code of their own. */
export function actOnce() {
  let beganOnButton = false;
  // The first click can put anything under the pointer, such as a confirmation or its backdrop.
  for (const type of /** @type {const} */ (["mousedown", "click"])) {
    addEventListener(type, (event) => {
      if (event.detail === 1 && type === "mousedown") beganOnButton = isOnButton(event);
      if (event.detail > 1 && (beganOnButton || isOnButton(event))) drop(event);
    }, true);
  }
  addEventListener("keydown", (event) => {
    if (event.repeat && event.key === "Enter" && !(event.target instanceof HTMLTextAreaElement)) drop(event);
  }, true);
}
