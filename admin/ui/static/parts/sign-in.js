// Sign-in with an API key or with an issuer from the access file. The node sets an HttpOnly cookie.

import { useEffect, useState } from "../vendor/libraries.js";
import { ApiError, send, useData } from "./api.js";
import { Heading } from "./basics.js";
import { useAttempt } from "./forms.js";
import { html } from "./html.js";
import { claim } from "./settings.js";

/**
 * Reads and clears the URL fragment, which may hold a key from `perdure auth login` or an error
 * from an issuer.
 */
function takeBrought() {
  const brought = new URLSearchParams(location.hash.slice(1));
  const [key, refusal] = [brought.get("sign-in"), brought.get("refused")];
  if (key || refusal) history.replaceState(history.state, "", location.pathname + location.search);
  return { key, refusal };
}

/** @param {{ isRequired: boolean }} props  `isRequired` is false if authentication is optional or the browser already has a session. */
export function SignIn({ isRequired }) {
  const [key, setKey] = useState("");
  const [refusal, setRefusal] = useState("");
  const { isBusy, error, attempt } = useAttempt("Sign in");
  const { issuers = [] } = useData("perdure/sign-in", { every: 0 }).value ?? {};

  /** @param {string} issuer */
  const leave = (issuer) => attempt(async () => location.assign((await send("POST", "perdure/sign-in", { issuer, page: location.href })).url));

  /** @param {string} key */
  const signIn = (key) => attempt(() => send("POST", "perdure/session", { key }).then(() => location.reload()));

  useEffect(() => {
    const { key, refusal } = takeBrought();
    if (refusal) setRefusal(refusal);
    if (key) signIn(key);
  }, []);

  /** @param {Event} event */
  function submit(event) {
    event.preventDefault();
    signIn(key);
  }

  return html`<${Heading} title="Sign in">Sign in with an API key<//>
    <form class="form" onSubmit=${submit}>
      <label class="field">API key
        <input type="password" required autofocus autocomplete="current-password" placeholder="pdk_…" value=${key}
          onInput=${(/** @type {any} */ event) => setKey(event.target.value)} />
      </label>
      ${(error || refusal) && html`<p class="message bad" role="alert">${error?.message ?? refusal}</p>`}
      <button type="submit" class="main" aria-disabled=${isBusy}>Sign in</button>
      ${issuers.map((/** @type {string} */ issuer) => html`<button type="button" onClick=${() => leave(issuer)}>Sign in with ${issuer}</button>`)}
      ${!isRequired && html`<a href=${location.pathname + location.search}>Continue without signing in</a>`}
      <p class="muted">To create a key, run <code>perdure auth create NAME --role operator</code> on the node's machine.</p>
    </form>`;
}

/** Ends the session, and clears the user's history. */
export async function signOut() {
  // The address is dropped too, because it may contain a query or a filter.
  const home = new URL(document.baseURI);
  try {
    await send("DELETE", "perdure/session");
  } catch (problem) {
    // The node clears the cookie even if it can't store the sign-out. A proxy's error has no code.
    if (!(problem instanceof ApiError && problem.code && problem.status === 503)) throw problem;
    home.hash = String(new URLSearchParams({ refused: `This browser is signed out, but its session could not be revoked: ${problem.message}` }));
  }
  claim("");
  history.replaceState(null, "", home);
  location.reload();
}
