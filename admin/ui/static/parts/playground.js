// A form for calling a handler, prefilled with its last input or an example.

import { useState } from "../vendor/libraries.js";
import { curl, exampleInput, freshKey, programs } from "../lib/schemas.js";
import { duration } from "../lib/times.js";
import { path, request, useData } from "./api.js";
import { Copy } from "./basics.js";
import { useAttempt } from "./forms.js";
import { html } from "./html.js";
import { Payload } from "./payload.js";
import { address, place } from "./place.js";
import { choose, settings } from "./settings.js";

const INVOCATION_HEADER = "x-restate-id";
// Limits on the number and length of the inputs saved in local storage.
const INPUTS_MAX = 20;
const INPUT_CHARACTERS_MAX = 20_000;

/** Saves a handler's most recent input. @param {string} name @param {string} input */
function remember(name, input) {
  const others = Object.entries(settings.value.inputs).filter(([each]) => each !== name);
  const own = input.length <= INPUT_CHARACTERS_MAX ? [[name, input]] : [];
  choose({ inputs: Object.fromEntries([...own, ...others].slice(0, INPUTS_MAX)) });
}

/** @typedef {{ status: number, text: string, ms: number, invocation: string | null }} Answer */

/** @param {{ service: any, handler: any, onCalled: () => void }} props */
export function Playground({ service, handler, onCalled }) {
  const [typed, setBody] = useState(/** @type {string | null} */ (null));
  const [key, setKey] = useState(place.value.query.get("key") ?? "");
  const [scope, setScope] = useState(place.value.query.get("scope") ?? "");
  const [limitKey, setLimitKey] = useState(place.value.query.get("limit-key") ?? "");
  const [idempotency, setIdempotency] = useState(freshKey);
  const [delay, setDelay] = useState("");
  const [answer, setAnswer] = useState(/** @type {Answer | null} */ (null));
  const { isBusy, error, attempt } = useAttempt("Call handler");
  const version = useData("version", { every: 0 });
  // Prefill from an earlier invocation's input if the URL specifies one.
  const earlier = place.value.query.get("from");
  const input = useData(earlier && path`perdure/invocations/${earlier}/journal/0?bytes=1000000`, { every: 0 }).value?.payload;
  const name = `${service.name}/${handler.name}`;
  const sample = exampleInput(handler);
  const body = typed ?? (input && !input.is_cut ? input.value : undefined) ?? settings.value.inputs[name] ?? sample;
  const isKeyed = service.ty !== "Service";
  const runsOnce = handler.ty === "Workflow" && service.metadata?.["perdure.reusable"] !== "true";

  // Debounced and batched calls can be neither deduplicated nor delayed individually.
  const isGathered = Object.keys(handler.metadata ?? {}).some((each) => each.startsWith("perdure.gather."));
  const takesKey = !runsOnce && !isGathered;
  /** @type {Record<string, string>} */
  const headers = idempotency && takesKey ? { "idempotency-key": idempotency } : {};

  /** Returns the request's path on the ingress. @param {boolean} isSent */
  function targetOf(isSent) {
    const called = isKeyed ? path`${service.name}/${key}/${handler.name}` : path`${service.name}/${handler.name}`;
    const query = [delay && path`delay=${delay}`, scope && limitKey && path`limit-key=${limitKey}`].filter(Boolean).join("&");
    return (scope ? path`perdure/scope/${scope}/${isSent ? "send" : "call"}/` + called : called + (isSent ? "/send" : "")) + (query && `?${query}`);
  }

  /** @param {boolean} isSent */
  async function call(isSent) {
    setAnswer(null);
    if (body !== sample || name in settings.value.inputs) remember(name, body);
    const began = performance.now();
    try {
      const response = await request("POST", (scope ? "" : "perdure/call/") + targetOf(isSent), {
        headers: { ...headers, ...(body && { "content-type": "application/json" }) },
        body: body || undefined,
      });
      const text = await response.text();
      const sent = isSent && response.ok ? JSON.parse(text).invocationId : null;
      setAnswer({ status: response.status, text, ms: performance.now() - began, invocation: sent ?? response.headers.get(INVOCATION_HEADER) });
      setIdempotency(freshKey());
    } finally {
      onCalled();
    }
  }

  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    attempt(() => call(delay !== ""));
  }

  const field = (/** @type {(text: string) => void} */ set) => (/** @type {any} */ event) => set(event.target.value);
  const url = `${version.value?.ingress_endpoint ?? "http://localhost:8080/"}${targetOf(delay !== "")}`;
  const codes = Object.entries({ curl: curl(url, body && compact(body), headers), ...programs(url, body && compact(body), headers) });
  return html`<section class="playground" aria-labelledby="playground">
    <h2 id="playground">Call handler</h2>
    <form onSubmit=${submit}>
      ${isKeyed && html`<label class="field">Key<input type="text" name="key" value=${key} onInput=${field(setKey)} /></label>`}
      <label class="field">Input<textarea name="input" rows=${Math.min(Math.max(body.split("\n").length, 3), 16)} spellcheck=${false}
        placeholder=${handler.has_default_input ? "Leave this empty to use the default." : ""} value=${body} onInput=${field(setBody)}></textarea></label>
      ${sample && body !== sample && html`<p><button type="button" class="link" onClick=${() => setBody(sample)}>Use example</button></p>`}
      <details open=${place.value.query.has("scope")}><summary>Options</summary><div class="options">
        ${takesKey && html`<label class="field">Idempotency key<input type="text" value=${idempotency} onInput=${field(setIdempotency)} /></label>`}
        ${!isGathered && html`<label class="field">Delay<input type="text" placeholder="10m" value=${delay} onInput=${field(setDelay)} /></label>`}
        <label class="field">Scope<input type="text" value=${scope} onInput=${field(setScope)} /></label>
        ${scope && html`<label class="field">Limit key<input type="text" value=${limitKey} onInput=${field(setLimitKey)} /></label>`}
      </div></details>
      <div class="actions">
        <button type="submit" class="main" aria-disabled=${isBusy}>${isBusy ? "Waiting …" : delay ? "Schedule" : "Call and wait"}</button>
        ${!delay && html`<button type="button" aria-disabled=${isBusy} onClick=${() => attempt(() => call(true))}>Send</button>`}
        <span class="space"></span>
        ${codes.map(([name, code]) => html`<span class="muted">${name}<${Copy} text=${code} what=${`as ${name}`} /></span>`)}
      </div>
    </form>
    ${error && html`<p class="message bad" role="alert">${error.message}</p>`}
    ${answer && html`<div class="answer" role="status">
      <p><span class=${answer.status < 300 ? "tag good" : "tag bad"}>${answer.status}</span> after ${duration(answer.ms)}
        ${answer.invocation && html` <a href=${address(["invocations", answer.invocation])}>View invocation</a>`}</p>
      <${Payload} payload=${{ size: new Blob([answer.text]).size, value: answer.text }} title="Response" />
    </div>`}
  </section>`;
}

/** Collapses multi-line input into a single line. @param {string} text */
function compact(text) {
  return text.split("\n").map((line) => line.trim()).join(" ");
}
