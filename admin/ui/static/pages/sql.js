// The SQL console. This is the only page that requires the `sql` extra.

import { useEffect, useRef, useState } from "../vendor/libraries.js";
import { rowReader } from "../lib/row-reader.js";
import { counted, grouped } from "../lib/sizes.js";
import { chart, csv, headingOf, isNumber, json, pageOf, text } from "../lib/tables.js";
import { duration } from "../lib/times.js";
import { ApiError, send, stream } from "../parts/api.js";
import { Copy, Heading } from "../parts/basics.js";
import { Bars, Line } from "../parts/charts.js";
import { download } from "../parts/download.js";
import { html } from "../parts/html.js";
import { address, change, place } from "../parts/place.js";
import { choose, settings } from "../parts/settings.js";
import { SharedViews } from "../parts/shared-views.js";
import { SqlEditor } from "../parts/sql-editor.js";

const SHOWN = 1000;
const ROWS_MAX = 100_000;
const COLUMNS = `select table_name as "table", column_name as "column" from information_schema.columns where table_schema = 'public' order by ordinal_position`;
const REMEMBERED = 20;
// Without it, Excel reads a CSV file in a legacy encoding.
const BYTE_ORDER_MARK = "\ufeff";
const NOT_INSTALLED = "SQL0003";
const RECIPES = [
  ["Retrying invocations and their errors", "select id, target, retry_count, next_retry_at, last_failure from sys_invocation where status = 'backing-off' limit 100"],
  ["Failures and cancellations by handler", "select target_service_name as service, target_handler_name as handler, count(*) as failures, max(completed_at) as last_failed_at from sys_invocation where completion_result = 'failure' group by 1, 2 order by 3 desc"],
  ["Invocations by status", "select status, count(*) as count from sys_invocation group by 1 order by 2 desc"],
  ["Calls per minute in the last hour", "select date_bin(interval '1 minute', created_at) as minute, count(*) as calls from sys_invocation where created_at > now() - interval '1 hour' group by 1 order by 1"],
  ["Longest queues", "select service_name, service_key, count(*) as waiting from sys_inbox group by 1, 2 order by 3 desc limit 10"],
  ["State size by service", "select service_name, sum(value_length) as bytes from state group by 1 order by 2 desc"],
];

/** The note shown for each way in which a result can be incomplete. */
const ENDS = { all: "", running: "so far", stopped: "query stopped", full: "truncated: add a LIMIT", broken: "incomplete result" };

/** @typedef {import("../lib/tables.js").Table & { began: number, ms: number, end: keyof typeof ENDS }} Result */

export default function Sql() {
  const asked = place.value.query.get("q");
  const [query, setQuery] = useState(asked ?? RECIPES[0][1]);
  const [result, setResult] = useState(/** @type {Result | null} */ (null));
  const [error, setError] = useState(/** @type {Error | null} */ (null));
  const running = useRef(/** @type {AbortController | null} */ (null));
  const [isRunning, setRunning] = useState(false);
  const [columns, setColumns] = useState(/** @type {import("../lib/sql-text.js").Column[]} */ ([]));
  useEffect(() => {
    // Ignore errors here. If the `sql` extra is missing, the first query reports it.
    send("POST", "query", { query: COLUMNS }).then(({ rows }) => setColumns(rows), () => {});
  }, []);

  async function run(statement = query) {
    running.current?.abort();
    const abort = new AbortController();
    running.current = abort;
    setRunning(true);
    setError(null);
    setResult(null);
    change({ q: statement }, { replace: true });
    const began = performance.now();
    const read = rowReader();
    const table = { columns: /** @type {string[]} */ ([]), rows: /** @type {Record<string, any>[]} */ ([]) };
    const show = (/** @type {Result["end"]} */ end) => {
      if (running.current === abort && table.columns.length) setResult({ ...table, began, ms: performance.now() - began, end });
    };
    let isComplete = false;
    try {
      await stream("query", { query: statement, with_columns: true }, abort.signal, (piece) => {
        const found = read(piece);
        table.columns = found.columns;
        for (const row of found.rows) table.rows.push(row);
        isComplete = found.isComplete;
        if (!isComplete && found.rows.length) show("running");
        if (!isComplete && table.rows.length >= ROWS_MAX) abort.abort(ROWS_MAX);
      });
      if (!isComplete) throw new Error("The node ended the result early. Request fewer rows, or run the query again.");
      show("all");
      choose({ queries: [statement, ...settings.value.queries.filter((each) => each !== statement)].slice(0, REMEMBERED) });
    } catch (problem) {
      if (!abort.signal.aborted) setError(/** @type {Error} */ (problem));
      show(!abort.signal.aborted ? "broken" : abort.signal.reason === ROWS_MAX ? "full" : "stopped");
    }
    if (running.current === abort) setRunning(false);
  }

  /**
   * Handles shortcuts. The query is read from the textarea, because the last render may be stale.
   * @param {KeyboardEvent} event
   */
  function onKey(event) {
    if (event.key === "Enter" && (event.ctrlKey || event.metaKey)) run(/** @type {HTMLTextAreaElement} */ (event.target).value);
    else if (event.key === "Escape") stop();
  }

  function stop() {
    running.current?.abort();
    setRunning(false);
  }

  /** @param {string} statement */
  function take(statement) {
    setQuery(statement);
    run(statement);
  }

  const earlier = settings.value.queries;
  return html`
    <${Heading} title="SQL">SQL<//>
    <div class="columns">
      <div class="column-main">
        <div class="editor">
          <${SqlEditor} text=${query} onText=${setQuery} columns=${columns} onKeyDown=${onKey} />
          <div class="actions">
            <button type="button" class="main" onClick=${() => (isRunning ? stop() : run())}>${isRunning ? "Stop" : "Run"}</button>
            <button type="button" disabled=${isRunning} onClick=${() => run(`explain ${query}`)}>Explain</button>
            <span class="muted">Ctrl + Enter to run</span>
          </div>
        </div>
        ${error instanceof ApiError && error.code === NOT_INSTALLED
          ? html`<div class="message"><p>SQL requires optional packages that aren't installed on this node. To install them, run:</p><pre>pip install "perdure[server,sql]"</pre></div>`
          : error && html`<p class="message bad" role="alert">${error.message}</p>`}
        ${result && html`<${Found} key=${result.began} of=${result} />`}
      </div>
      <aside class="facts" aria-label="Queries">
        <h2>Examples</h2>
        <ul class="plain">${RECIPES.map(([name, statement]) => html`<li><button type="button" class="link" onClick=${() => take(statement)}>${name}</button></li>`)}</ul>
        <${SharedViews} kind="sql" content=${query} onTake=${take} />
        ${earlier.length > 0 && html`<h2>History</h2>
          <ul class="plain">${earlier.map((each) => html`<li><button type="button" class="link clip" title=${each} onClick=${() => take(each)}>${each}</button></li>`)}</ul>`}
      </aside>
    </div>
  `;
}

/** @param {{ of: Result }} props */
function Found({ of }) {
  const { columns, rows, ms, end } = of;
  const [shown, show] = useState(SHOWN);
  const visibleRows = { columns, rows: rows.slice(0, shown) };
  const drawn = end === "all" ? chart(of) : null;
  return html`<section aria-labelledby="result">
    <header class="section-head">
      <h2 id="result">${counted(rows.length, "row")}${ENDS[end] && `, ${ENDS[end]}`}</h2><span class="muted">${duration(ms)}</span><span class="space"></span>
      <span><button type="button" class="link" onClick=${() => download("result.csv", "text/csv", BYTE_ORDER_MARK + csv(of))}>Download CSV</button> <${Copy} text=${() => csv(of)} what="as CSV" /></span>
      <span><button type="button" class="link" onClick=${() => download("result.json", "application/json", json(of))}>Download JSON</button> <${Copy} text=${() => json(of)} what="as JSON" /></span>
    </header>
    ${drawn && html`<div class="drawn">${drawn.kind === "line"
      ? html`<${Line} values=${drawn.points.map(({ value }) => value)} label=${`${drawn.value} by ${drawn.label}`} height=${120} />`
      : html`<${Bars} points=${drawn.points.slice(0, 20)} />`}</div>`}
    <div class="scroll" tabindex="0" role="region" aria-label="Rows"><table class="rows result">
      <thead><tr>${columns.map((name) => html`<th>${headingOf(visibleRows, name)}</th>`)}</tr></thead>
      <tbody>${visibleRows.rows.map((row) => html`<tr>${columns.map((name) => html`<td><${Cell} row=${row} name=${name} /></td>`)}</tr>`)}</tbody>
    </table></div>
    ${rows.length > shown && html`<p class="older"><button type="button" onClick=${() => show(shown + SHOWN)}>Show more</button>
      <span class="muted">Showing the first ${grouped(shown)} rows. CSV and JSON exports include all rows.</span></p>`}
  </section>`;
}

/** @param {{ row: Record<string, any>, name: string }} props */
function Cell({ row, name }) {
  const shown = text(row[name]);
  const page = pageOf(row, name);
  if (!page) return isNumber(row[name]) ? html`<span class="number">${shown}</span>` : shown;
  return html`<a href=${address(page.parts, page.query)}>${shown.startsWith("inv_") ? html`<code title=${shown}>${shown.slice(0, 14)}…</code>` : shown || "“”"}</a>`;
}
