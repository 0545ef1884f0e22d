// An error with its stack trace and log lines, any of which may be encrypted.

import { useEffect, useState } from "../vendor/libraries.js";
import { blocksOf, TOKEN } from "../lib/failures.js";
import { visible } from "../lib/json-text.js";
import { Copy } from "./basics.js";
import { decode, isDecoding } from "./decoder.js";
import { html } from "./html.js";
import { address } from "./place.js";
import { session } from "./session.js";

/**
 * Prepares messages for display, decoding encrypted parts or replacing them with their labels.
 * @param {string[]} stored @returns {{ texts: string[], isEncrypted: boolean, error: string }}
 */
export function useTexts(stored) {
  const [decoded, setDecoded] = useState({ parts: new Map(), error: "" });
  const tokens = stored.flatMap((text) => [...text.matchAll(TOKEN)].map((match) => match[2]));
  const isWanted = tokens.length > 0 && session.value?.decoder_url && isDecoding.value;
  useEffect(() => {
    let isCurrent = true;
    if (isWanted) {
      Promise.all(tokens.map((token) => decode({ size: 0, value_base64: token }))).then(
        (values) => isCurrent && setDecoded({ parts: new Map(values.map((value, index) => [tokens[index], textOf(value)])), error: "" }),
        (problem) => isCurrent && setDecoded({ parts: new Map(), error: problem.message }),
      );
    }
    return () => {
      isCurrent = false;
    };
  }, [isWanted, tokens.join()]);
  const texts = stored.map((text) => text.replace(TOKEN, (_, label, token) => (isWanted ? decoded.parts.get(token) : null) ?? `[encrypted ${label}]`));
  return { texts, isEncrypted: tokens.length > 0, error: isWanted ? decoded.error : "" };
}

/**
 * Decodes leniently, since text that was truncated before encryption may end mid-character.
 * @param {import("./decoder.js").Payload} payload
 */
const textOf = ({ value, value_base64: base64 = "" }) => value ?? new TextDecoder().decode(Uint8Array.from(atob(base64), (each) => each.charCodeAt(0)));

/** @param {string[]} lines */
const shown = (lines) => lines.map(visible).join("\n");

/**
 * Shows a failure. With `isBrief`, the message is omitted if there is a stack trace.
 * @param {{ of: any, isBrief?: boolean }} props
 */
export function Failure({ of, isBrief = false }) {
  const { texts: [message, trace, logs], isEncrypted, error } = useTexts([of.message ?? "", of.stacktrace ?? "", of.logs ?? ""]);
  return html`<div class="failure">
    ${!(isBrief && trace) && html`<p><strong>${shown(message.split("\n")) || "no message"}</strong> <span class="muted">${of.location && `at ${of.location}, `}${of.code && `code ${of.code}`}</span>${
      of.error_code && html` <a href=${address(["docs", "errors", of.error_code])}>Learn more about ${of.error_code}</a>`}</p>`}
    ${isEncrypted && session.value?.decoder_url && html`<p><button type="button" class="link" aria-pressed=${isDecoding.value}
      onClick=${() => (isDecoding.value = !isDecoding.value)}>${isDecoding.value ? "Raw" : "Decode"}</button></p>`}
    ${error && html`<p role="alert">${error}</p>`}
    ${trace && html`<div class="failure-text"><h3>Stack trace<${Copy} text=${trace} what="the stack trace" /></h3>
      <pre class="trace" tabindex="0"><code>${blocksOf(trace).map(({ kind, lines }) => html`<span class=${`trace-${kind}`}>${shown(lines)}${"\n"}</span>`)}</code></pre></div>`}
    ${logs && html`<div class="failure-text"><h3>Last log lines<${Copy} text=${logs} what="the log lines" /></h3>
      <pre class="log-lines" tabindex="0"><code><span>${shown(logs.split("\n"))}</span></code></pre></div>`}
    ${of.are_logs_hidden && html`<p class="muted">You don't have permission to view its log lines.</p>`}
  </div>`;
}
