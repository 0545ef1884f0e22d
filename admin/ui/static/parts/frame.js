// The layout around every page: navigation, search and connection status.

import { useEffect, useMemo, useState } from "../vendor/libraries.js";
import { silentSince, useData } from "./api.js";
import { html, lazy } from "./html.js";
import { Icon } from "./icons.js";
import { address, place, visits } from "./place.js";
import { Search } from "./search.js";
import { session, setSession } from "./session.js";
import { choose, isHelpOpen, now, onOtherUser, settings, zone } from "./settings.js";
import { headline } from "../lib/cluster.js";
import { PAGES } from "../lib/pages.js";
import { clock } from "../lib/times.js";

const SignIn = lazy(() => import("./sign-in.js"), "SignIn");
const KeyDialog = lazy(() => import("./key-list.js"), "KeyDialog");

function Navigation() {
  const current = place.value.parts[0];
  return html`<nav aria-label="Pages">
    ${PAGES.map(
      ({ path, name, icon, isSecond }) => html`<a href=${path || "./"} title=${name} class=${isSecond ? "second" : ""} aria-current=${path === current ? "page" : undefined}>
        <${Icon} name=${icon} /><span class=${path === "settings" ? "wide" : ""}>${name}</span>${path === "settings" && html`<span class="narrow">More</span>`}
      </a>`,
    )}
  </nav>`;
}

/** The cluster's name and label, and the node that is serving the UI. */
function Where() {
  const found = session.value;
  if (!found) return html`<p class="where"></p>`;
  return html`<p class="where">
    ${found.label && html`<span class=${`tag ${found.colour}`}>${found.label}</span>`}
    <span class="where-name">${found.cluster_name}</span>
    <span class="muted">${found.node_name}${!found.rights.includes("invocations") && ", read-only"}</span>
    <${Account} />
  </p>`;
}

/** The signed-in user, if any, with a sign-out button. */
export function Account() {
  const { has_cookie: isSignedIn, user } = session.value ?? {};
  const [hasFailed, setFailed] = useState(false);
  const leave = () => import("./sign-in.js").then(({ signOut }) => signOut()).catch(() => setFailed(true));
  return isSignedIn && html`<span class="muted">Signed in as ${user} </span>
    <button type="button" class="link" onClick=${leave}>Sign out</button>
    ${hasFailed && html` <span class="bad" role="alert">You are still signed in. Try again.</span>`}`;
}

/** A link to `#main` would open the overview, because links are relative to the base URL. @param {Event} event */
function skipToContent(event) {
  event.preventDefault();
  document.getElementById("main")?.focus();
}

function Warning() {
  const isElsewhere = !["localhost", "127.0.0.1", "[::1]"].includes(location.hostname) && !location.hostname.endsWith(".localhost");
  if (!session.value || session.value.is_local || session.value.is_closed || !isElsewhere || location.protocol === "https:") return null;
  return html`<p class="bar open-port">Authentication is disabled: anyone who can reach this address has full access.</p>`;
}

function Keys() {
  if (!isHelpOpen.value) return null;
  return html`<${KeyDialog} onClose=${() => (isHelpOpen.value = false)} />`;
}

function Live() {
  const { live } = settings.value;
  return html`<button class="live" type="button" aria-pressed=${live} title="Toggle live updates (l)" onClick=${() => choose({ live: !live })}>
    <${Icon} name=${live ? "live" : "paused"} /><span>${live ? "Live" : "Paused"}</span>
  </button>`;
}

/** Links to the manual page for the current view. */
function Help() {
  const { docs = "ui" } = PAGES.find(({ path }) => path === place.value.parts[0]) ?? {};
  return html`<a class="help" href=${address(["docs", ...docs.split("/")])} title="Open the documentation for this page"><${Icon} name="docs" /><span>Help</span></a>`;
}

function Silence() {
  if (silentSince.value === null) return null;
  return html`<p class="bar bad" role="alert">
    The node hasn't responded since ${clock(silentSince.value, now.value, zone())}. Reconnecting; this page may be out of date.
  </p>`;
}

/** A banner for a critical cluster problem, on pages that don't already show it. */
function Problem() {
  const { problem } = session.value ?? {};
  if (!problem || ["", "cluster"].includes(place.value.parts[0])) return null;
  return html`<p class="bar bad" role="alert"><a href="cluster">${headline(problem.what)}</a>. Affected requests are rejected until this is resolved.</p>`;
}

/** @param {{ children: import("./basics.js").Children }} props */
export function Frame({ children }) {
  const data = useData("perdure/session", { every: 30_000 });
  const isRequired = /** @type {any} */ (data.error)?.status === 401;
  useEffect(() => {
    if (isRequired || data.value) setSession(isRequired ? null : data.value);
  }, [data.value, isRequired]);
  useEffect(() => onOtherUser(data.reload), []);
  // Sign-in links work even if authentication is optional. `SignIn` removes the key from the URL,
  // so remember that there was one until the next navigation.
  const hasLink = useMemo(() => /^#(sign-in|refused)=./.test(location.hash), [place.value]);
  return html`
    <a class="skip" href="#main" onClick=${skipToContent}>Skip to content</a>
    <header class="side">
      <a class="brand" href="./"><${Logo} />perdure</a>
      <${Navigation} />
      <${Where} />
    </header>
    <div class="top" role="search"><${Search} /><${Live} /><${Help} /></div>
    <main id="main" tabindex="-1" class=${silentSince.value === null ? "" : "stale"}>
      <${Silence} /><${Warning} /><${Problem} />
      ${isRequired || hasLink ? html`<${SignIn} key=${visits.value} isRequired=${isRequired} />` : children}
    </main>
    <${Keys} />
  `;
}

function Logo() {
  return html`<svg class="logo" viewBox="0 0 32 32" aria-hidden="true">
    <rect width="32" height="32" rx="8" />
    <path d="M10 25V9.500a2 2 0 0 1 2-2h5.500a5.750 5.750 0 0 1 0 11.500H14" />
  </svg>`;
}
