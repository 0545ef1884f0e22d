// Loads an invocation's journal, starting with the newest entries and fetching older ones on
// demand.

import { useEffect, useRef, useState } from "../vendor/libraries.js";
import { joined } from "../lib/journal.js";
import { get, path } from "./api.js";

const PAGE = 1000;

/**
 * Fetches the entries in the range `[from, to)`.
 * @param {string} id @param {number} from @param {number} to @param {AbortSignal} [abort] @returns {Promise<any[]>}
 */
async function between(id, from, to, abort) {
  const found = [];
  for (let next = from; next !== undefined && next < to; ) {
    const page = await get(path`perdure/invocations/${id}?from=${next}&limit=${Math.min(to - next, PAGE)}`, abort);
    found.push(...page.journal);
    next = page.next_from;
  }
  return found;
}

/** Fetches an invocation with its entire journal. @param {string} id @param {AbortSignal} [abort] */
export async function readWithJournal(id, abort) {
  const { next_from: next, ...invocation } = await get(path`perdure/invocations/${id}?limit=${PAGE}`, abort);
  return { ...invocation, journal: [...invocation.journal, ...(await between(id, next, Infinity, abort))] };
}

/**
 * Accumulates journal entries, so that older ones stay loaded as the invocation progresses.
 * @param {any} invocation  Must include the newest journal entries.
 * @returns {{ journal: any[], isLoading: boolean, error: string, loadFrom: (index: number) => void }}
 */
export function useJournal({ id, journal: newest }) {
  const [journal, setJournal] = useState(/** @type {any[]} */ (newest));
  const [isLoading, setLoading] = useState(false);
  const [error, setError] = useState("");
  const abort = useRef(new AbortController());
  useEffect(() => () => abort.current.abort(), []);

  /**
   * Loads earlier pages, from the start of `run` back to `index`.
   * @param {any[]} run @param {number} index
   */
  async function load(run, index) {
    setLoading(true);
    setError("");
    try {
      for (let first = run[0].index; first > index; first = run[0].index) {
        const page = await between(id, Math.max(index, first - PAGE), first, abort.current.signal);
        const whole = joined(page, run);
        if (page.length === 0 || !whole) break; // The journal has been deleted.
        run = whole;
        setJournal((known) => joined(known, whole) ?? known);
      }
    } catch (problem) {
      if (!abort.current.signal.aborted) setError(/** @type {Error} */ (problem).message);
    }
    setLoading(false);
  }

  useEffect(() => {
    const whole = joined(journal, newest);
    if (whole) setJournal((known) => joined(known, newest) ?? known);
    else load(newest, journal[journal.length - 1].index + 1); // Fill the gap since the last poll.
  }, [newest]);
  return { journal, isLoading, error, loadFrom: (index) => void load(journal, index) };
}
