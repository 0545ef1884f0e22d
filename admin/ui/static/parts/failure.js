// An error with its stack trace.

import { Copy } from "./basics.js";
import { html } from "./html.js";
import { address } from "./place.js";

/** An error with its stack trace. @param {{ of: any }} props */
export function Failure({ of }) {
  return html`<div class="failure">
    <p><strong>${of.message || "no message"}</strong> <span class="muted">${of.location && `at ${of.location}, `}code ${of.code}</span>${
      of.error_code && html` <a href=${address(["docs", "errors", of.error_code])}>Learn more about ${of.error_code}</a>`}</p>
    ${of.stacktrace && html`<details><summary>Stack trace</summary><${Copy} text=${of.stacktrace} what="the stack trace" /><pre>${of.stacktrace}</pre></details>`}
  </div>`;
}
