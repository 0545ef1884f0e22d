// Merges the paginated reports of an inspection by replay into one view of the journal.

/** @typedef {{ file: string, line: number, function: string, source?: { number: number, text: string }[] }} CodeLocation
 * @typedef {{ index: number | null, kind: string, name: string, arguments: { name: string, value: string, json?: string }[],
 *   location?: CodeLocation | null, has_changed?: boolean }} Command  `index` is null if the call isn't in the journal.
 * @typedef {{ kind: string, title: string, frames: CodeLocation[], task_count?: number }} Stack
 * @typedef {{ commands: Command[], stacks: Stack[], warnings?: string[], next_from?: number | null, definition?: string }} Report
 * @typedef {{ from: number, to: number, progress: string, report: Report }} Page
 *   The journal entries that were requested, the invocation's progress at that time, and the report.
 * @typedef {{ commands: Map<number, Command>, unrecorded: Command[], stacks: Stack[], warnings: string[],
 *   definition?: string, covers: (index: number) => boolean }} Findings */

/**
 * Merges reports, given oldest first. Every replay runs to the end of the journal, so the stacks
 * come from the newest report.
 * @param {Page[]} pages @returns {Findings | null}
 */
export function combine(pages) {
  if (pages.length === 0) return null;
  const newest = pages[pages.length - 1];
  // If the invocation has progressed since a report, only its recorded steps are still valid.
  const reports = pages.filter(({ progress }) => progress === newest.progress).map(({ report }) => report);
  const commands = new Map(pages.flatMap(({ report }) => report.commands).flatMap((each) => (each.index === null ? [] : [[each.index, each]])));
  const unrecorded = reports.map((report) => report.commands.filter(({ index }) => index === null)).findLast(({ length }) => length > 0) ?? [];
  return {
    commands,
    unrecorded,
    stacks: newest.report.stacks,
    definition: newest.report.definition,
    warnings: [...new Set(reports.flatMap(({ warnings }) => warnings ?? []))],
    covers: (index) => commands.has(index) || pages.some(({ from, to, report }) => from <= index && index < (report.next_from ?? to)),
  };
}

/**
 * Parses a report that the payload decoder has decrypted.
 * @param {string | undefined} text @returns {Report}
 */
export function parseReport(text) {
  try {
    const report = JSON.parse(text ?? "");
    if (Array.isArray(report.commands) && Array.isArray(report.stacks)) return report;
  } catch {
    // Fall through to the same error as for JSON with the wrong structure.
  }
  throw new Error("The decoder's response isn't a report. Check that it uses the same codec and keys as the program.");
}

/** The number of entries in a journal. @param {any} invocation  Must include the newest journal entries. @returns {number} */
export const journalLength = ({ journal }) => (journal.length > 0 ? journal[journal.length - 1].index + 1 : 0);

/**
 * Returns a fingerprint that changes whenever a replay could stop at a different point.
 * @param {any} invocation
 */
export const progressOf = (invocation) => `${journalLength(invocation)} ${invocation.status === "completed"} ${invocation.deployment}`;

/** Whether a report can include arguments for a step. @param {import("./steps.js").Step} step */
export const takesArguments = ({ kind, note }) => kind === "step" || /^(call|send|resolve)\b/.test(note);

/** Formats a command's arguments on one line, as in a function call. @param {Command} [command] */
export const argumentText = (command) => (command?.arguments ?? []).map(({ name, value }) => (name ? `${name}=${value}` : value)).join(", ");

/**
 * Formats a source location without its directories, such as "shop.py:12".
 * @param {CodeLocation} location
 */
export const shortLocation = ({ file, line }) => `${file.split(/[/\\]/).pop()}:${line}`;

/** Returns the command that debugs an invocation, or null unless its program is known and can safely be pasted into a shell.
 * @param {{ id: string, program_source?: string }} invocation */
export function debugCommand({ id, program_source: source = "" }) {
  if (source.startsWith("perdure.django.")) return `python manage.py perdure debug ${id}`;
  // An absolute path is the worker's, and means nothing on the developer's machine.
  const local = source.replace(/^(\w:)?[/\\](.*[/\\])?/, "");
  return /^[\w.][\w./:-]*$/.test(local) ? `perdure debug ${id} ${local}` : null;
}
