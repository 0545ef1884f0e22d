// The chain of callers that led to an invocation.

import { useEffect, useState } from "../vendor/libraries.js";
import { lookUp } from "./api.js";
import { html } from "./html.js";
import { address } from "./place.js";

const CALLERS_MAX = 10;

/** @param {{ of: any }} props */
export function Callers({ of: { id, invoked_by: source, invoked_by_id: caller, invoked_by_target: target } }) {
  const [found, setFound] = useState({ id, further: /** @type {any[]} */ ([]) });
  useEffect(() => {
    const abort = new AbortController();
    /** @param {string} next */
    async function follow(next) {
      const further = [];
      const seen = new Set([id]); // a workflow's rerun has its own id as its source
      for (let wanted = next; wanted && !seen.has(wanted) && further.length < CALLERS_MAX; ) {
        seen.add(wanted);
        const { invocations: [each] } = await lookUp("perdure/invocations/lookup", { ids: [wanted] }, abort.signal);
        if (!each) break; // The caller is no longer retained.
        if (each.id !== next) further.push(each);
        wanted = each.invoked_by_id;
      }
      if (further.length > 0) setFound({ id, further });
    }
    if (caller) follow(caller).catch(() => {}); // The frame already reports an unreachable node.
    return () => abort.abort();
  }, [id, caller]);
  if (caller === id) return "a rerun";
  if (!caller) return source === "ingress" ? "a client" : source;
  const all = [{ id: caller, target: target ?? caller }, ...(found.id === id ? found.further : [])];
  return all.map((each, index) => html`${index > 0 && html`<span class="muted">, which was called by </span>`}<a href=${address(["invocations", each.id])}>${each.target}</a>`);
}
