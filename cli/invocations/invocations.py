"""``perdure invocations``: inspects and manages invocations."""

from collections.abc import Iterator
from contextlib import suppress
from typing import TypedDict, Unpack, cast

import click

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.errors import AdminApiError
from perdure.cli.invocations.invocation_attempts import (
    ATTEMPT_FIELDS,
    fetch_attempts,
    show_attempts,
)
from perdure.cli.invocations.invocation_cause import describe_cause, fetch_why
from perdure.cli.invocations.invocation_inspect import inspect
from perdure.cli.invocations.invocation_retry import retry
from perdure.cli.invocations.invocation_selection import (
    OUTCOMES,
    PENDING,
    STATUSES,
    Selection,
    act_on_matching,
    dry_run_option,
    filters,
    label_option,
    make_selection,
    matching_rows,
    preview,
    report_empty,
    report_left_out,
    selection_options,
    show_preview,
)
from perdure.cli.invocations.invocation_signal import signal
from perdure.cli.invocations.invocation_text import (
    awaited_text,
    entry_word,
    event_word,
    field_text,
    move_text,
    name_completions,
    status_word,
    value_text,
)
from perdure.cli.invocations.invocation_watch import watch
from perdure.cli.invocations.streams import read_stream
from perdure.cli.invocations.unstarted_promises import purge_promises
from perdure.cli.node_release import check_release
from perdure.cli.options import (
    CliContext,
    CommandGroup,
    admin_options,
    confirm,
    confirm_option,
    identifier,
)
from perdure.cli.output import (
    emit_facts,
    emit_rows,
    emit_table,
    plain,
    print_error,
    print_message,
    print_warning,
)
from perdure.core.durations import format_duration
from perdure.core.errors import NotFound, NotImplementedHere
from perdure.core.host_names import normalize_host

_ACCEPTED = 202
# These commands ask for confirmation only if invocations are selected with filters.
_UNCONFIRMED = ("pause", "start")
# A started invocation returns to "inboxed" while it waits for a concurrency or rate limit.
_STARTED = ("invoked", "suspended", "paused", "inboxed")
_LIMIT = 50
_LIMIT_MAX = 100_000
_PAGE = 500
_JOURNAL_LIMIT = 200
_SCREEN_LINES = 20
_FLAGS = {"has_incomplete_saga": "saga incomplete", "moved": "moved to new code"}
_PROBLEM_FIELDS = ("has_incomplete_saga", "saga_reports", "changed_arguments")
# A failure message can be an entire HTML page, and a key can be thousands of characters long.
_CELL_WIDTH_MAX = 120
# Status reasons that add nothing to the status itself.
_OBVIOUS = ("working", "succeeded")
# Fields with their own column. All other fields of an entry go into the last column.
_ENTRY_COLUMNS = ("index", "type", "name", "size", "appended_at")


@click.group(cls=CommandGroup, aliases={"restart-as-new": "rerun"})
def invocations() -> None:
    """Inspect and manage invocations.

    The cancel, kill, pause, resume, start, retry, purge and purge-journal commands accept several
    ids. If one id is rejected, the others are still processed and the command exits with code 1.

    Instead of ids, you can pass filters such as --service, --status and --label. The command then
    shows how many invocations match and asks for confirmation. Invocations that finish in the
    meantime are counted separately and don't count as failures. For example:

    \b
    perdure invocations resume --service Greeter --status paused
    perdure invocations cancel --label customer=42
    """


invocations.add_command(watch)
invocations.add_command(retry)
invocations.add_command(inspect)
invocations.add_command(signal)


@invocations.command()
@click.argument("invocation_id", metavar="ID", type=identifier)
@click.option("--name", default="", help="Read this named stream instead of the main stream.")
@admin_options
def stream(context: CliContext, invocation_id: str, name: str) -> None:
    """Print an invocation's output stream until the invocation finishes."""
    read_stream(context, f"{invocation_id}/{name}" if name else invocation_id, follow=True)


class SelectionOptions(TypedDict):
    """The arguments that ``selection_options`` adds to a command."""

    ids: tuple[str, ...]
    service: str | None
    handler: str | None
    key: str | None
    status: tuple[str, ...]
    label: tuple[str, ...]


@invocations.command("list")
@click.option("--service", metavar="NAME", help="Filter by service.")
@click.option("--handler", metavar="NAME", help="Filter by handler.")
@click.option("--key", metavar="KEY", help="Filter by object or workflow key.")
@click.option(
    "--status",
    type=click.Choice((*STATUSES, *OUTCOMES), case_sensitive=False),
    multiple=True,
    help="Filter by status or outcome. May be repeated.",
)
@label_option
@click.option(
    "--hide-children", is_flag=True, help="Omit invocations that another invocation started."
)
@click.option(
    "--saga",
    type=click.Choice(("incomplete",)),
    help="Show only invocations in which a compensation failed or was skipped.",
)
@click.option(
    "--limit",
    type=click.IntRange(1, _LIMIT_MAX),
    default=_LIMIT,
    show_default=True,
    help="Maximum number of invocations to show.",
)
@admin_options
def list_(
    context: CliContext,
    service: str | None,
    handler: str | None,
    key: str | None,
    status: tuple[str, ...],
    label: tuple[str, ...],
    hide_children: bool,
    saga: str | None,
    limit: int,
) -> None:
    """List invocations, newest first."""
    query = {**filters(service, handler, key, status, label), "order": "newest"}
    if hide_children:
        query["children"] = "hide"
    if saga:
        query["saga"] = saga
    rows: list[Document] = []
    document: Document = {}
    while len(rows) < limit:
        query["limit"] = str(min(limit - len(rows), _PAGE))
        document = context.client.get("/perdure/invocations", query)
        rows += matching_rows(document, query)
        if "cursor" not in document:
            break
        query["cursor"] = str(document["cursor"])

    def show() -> None:
        emit_table(
            ["ID", "TARGET", "STATUS", "CREATED", "NOTE"],
            (
                [
                    row.get("id"),
                    row.get("target"),
                    _status(row),
                    row.get("created_at"),
                    _note_with_flags(row),
                ]
                for row in rows
            ),
            cell_width_max=_CELL_WIDTH_MAX,
        )

    context.emit({**document, "invocations": rows}, show)
    if "cursor" in document:
        print_message(f"Showing the newest {len(rows)} invocations. Raise --limit to see more.")


@invocations.command()
@click.argument("invocation_id", metavar="ID", type=identifier)
@click.option(
    "--journal",
    "journal_limit",
    type=click.IntRange(1, _LIMIT_MAX),
    default=_JOURNAL_LIMIT,
    show_default=True,
    help="Maximum number of journal entries to show.",
)
@admin_options
def describe(context: CliContext, invocation_id: str, journal_limit: int) -> None:
    """Show an invocation, the reason for its status, its journal and its recent events."""
    path = path_to("/perdure/invocations", invocation_id)
    document = context.client.get(path, {"limit": str(min(journal_limit, _PAGE))})
    journal = rows_of(document, "journal")
    page = document
    while "next_from" in page and len(journal) < journal_limit:
        limit = min(journal_limit - len(journal), _PAGE)
        page = context.client.get(path, {"from": str(page["next_from"]), "limit": str(limit)})
        journal += rows_of(page, "journal")
    document = {**document, "journal": journal, **_why(context, path)}
    document |= fetch_attempts(context, path)
    document.pop("next_from", None)
    if "next_from" in page:
        document["next_from"] = page["next_from"]
    context.emit(document, lambda: _show(document, _fetch_awaited(context, path, document)))
    if "next_from" in document:
        print_message(
            f"Showing the first {len(journal)} journal entries. Raise --journal to see more."
        )


def _why(context: CliContext, path: str) -> Document:
    """Fetches the explanation of an invocation's status, wrapped as ``{"why": ...}``.

    Returns ``{}`` if the node is too old to provide one, or no longer has the invocation.
    """
    try:
        return {"why": fetch_why(context.client, path)}
    except AdminApiError as error:
        if error.code not in (NotFound.code, NotImplementedHere.code):
            raise
        return {}


def _fetch_awaited(context: CliContext, path: str, document: Document) -> list[Document]:
    """Fetches the journal entries that the invocation is waiting on, if ``document`` lacks them.

    ``--journal`` may have cut the journal short, but these entries are needed to name the awaited
    operations.
    """
    reason, shown = cast(Document, document.get("reason", {})), len(rows_of(document, "journal"))
    indexes = (cast(int, each.get("index", -1)) for each in rows_of(reason, "waits_for"))
    queries = ({"from": str(index), "limit": "1"} for index in indexes if index >= shown)
    pages = (context.client.get(path, query) for query in queries)
    return [entry for page in pages for entry in rows_of(page, "journal")]


def _show(document: Document, awaited: list[Document]) -> None:
    why = cast(Document, document.get("why", {}))
    hidden = ("journal", "events", "next_from", "reason", "why", *_PROBLEM_FIELDS, *ATTEMPT_FIELDS)
    journal = rows_of(document, "journal")
    completions = name_completions(journal + awaited)
    fields = {**document, "status": status_word(document)}
    if "awaiting" in fields:
        fields["awaiting"] = awaited_text(cast(Document, fields["awaiting"]), completions)
    facts = [_fact(name, value) for name, value in fields.items() if name not in hidden]
    problems = [*_saga_facts(document), *_argument_facts(document)]
    emit_facts([("why", why.get("sentence")), *describe_cause(why), *problems, *facts])
    if journal:
        click.echo()
        emit_table(
            ["INDEX", "ENTRY", "NAME", "BYTES", "APPENDED", ""],
            map(_entry_row, journal),
        )
    events = rows_of(document, "events")
    if events:
        click.echo()
        emit_rows(
            events,
            {
                "AT": "at",
                "EVENT": event_word,
                "AFTER ENTRY": "after_index",
                "WHY": lambda event: _event_cause(event, completions),
            },
        )
    show_attempts(document)
    if len(journal) > _SCREEN_LINES and (cause := describe_cause(why)):
        click.echo()
        emit_facts(cause)  # repeated, because the summary has scrolled off the screen


def _saga_facts(document: Document) -> list[tuple[str, object]]:
    if "has_incomplete_saga" not in document:
        return []
    reports = document.get("saga_reports", ["a compensation failed or was skipped"])
    return [("saga incomplete", report) for report in cast(list[str], reports)]


def _argument_facts(document: Document) -> list[tuple[str, object]]:
    changed = cast(Document | None, document.get("changed_arguments"))
    return [("not deterministic", changed["message"])] if changed else []


def _event_cause(event: Document, completions: dict[int, str]) -> object:
    if "awaiting" in event:
        return f"waiting for {awaited_text(cast(Document, event['awaiting']), completions)}"
    return _text(event.get("failure"))


def _fact(name: str, value: object) -> tuple[str, object]:
    words = name.replace("_", " ")
    if isinstance(value, int) and words.endswith(" ms"):
        return words.removesuffix(" ms"), format_duration(value)
    if name == "labels":
        return words, ", ".join(f"{key}={text}" for key, text in cast(Document, value).items())
    if name == "moved":
        return "moved to new code", move_text(cast(Document, value))
    if name == "result" and "message" not in cast(Document, value):
        return words, None  # the status already shows the outcome
    if name == "running_step":
        return words, _running_step(cast(Document, value))
    if name == "step_progress":
        reported = cast(list[Document], value)
        return words, "; ".join(f"{each['step']}: {each['value']}" for each in reported)
    if name == "step_attempts":
        counts = cast(list[Document], value)
        return words, "; ".join(map(_step_attempts, counts))
    return words, _text(value)


def _step_attempts(count: Document) -> str:
    position = f" (step {count['command_index']})" if "command_index" in count else ""
    return f"{count['step']}{position}: {count['failed']} failed"


def _running_step(step: Document) -> str:
    state = "waiting for a slot " if step.get("is_waiting_for_slot") else ""
    text = f"{step['name']}, {state}since {step['started_at']}"
    if "retry_at" in step:
        text += f", retry due at {step['retry_at']}"
    if worker := cast(Document | None, step.get("worker")):
        pid = f" (pid {worker['pid']})" if "pid" in worker else ""
        text += f", on worker {worker.get('machine', worker['id'])}{pid}"
    return text


def _status(row: Document) -> str:
    status = status_word(row)
    if "rerun_as" in row:
        return f"{status}, then rerun"
    return f"{status}, cancelling" if row.get("is_cancelling") else status


def _note_with_flags(row: Document) -> str:
    # The flags come first, because long notes are truncated.
    flags = (text for field, text in _FLAGS.items() if field in row)
    return "; ".join(filter(None, (*flags, _note(row))))


def _note(row: Document) -> str:
    """Returns the NOTE column of ``invocations list``: a short reason for the status, or ""."""
    if holder := row.get("deadlocked_with"):
        return f"deadlock: waiting for {holder}, which is waiting for this call"
    reason = row.get("reason")
    if isinstance(reason, dict):
        found = cast(Document, reason)
        if blocker := found.get("blocker"):
            return f"held up by a {blocker} call: {found['short']}"
        is_obvious = found["code"] in _OBVIOUS and "cancel_reason" not in row
        return "" if is_obvious else str(found["short"]).removeprefix("failed: ")
    return _note_without_reason(row)


def _note_without_reason(row: Document) -> str:
    """Builds the NOTE column for older nodes, which don't report a reason for the status.

    It shows the invocation's error or scheduled start time instead.
    """
    result, failure = row.get("result"), row.get("last_failure")
    if isinstance(result, dict):
        outcome = cast(Document, result)
        return "" if outcome.get("kind") == "success" else str(_text(outcome))
    if row.get("status") == "scheduled":
        return f"at {row.get('scheduled_at')}"
    if failure is not None:
        retries = f"retry {row['retry_count']}: " if row.get("retry_count") else ""
        return f"{retries}{_text(failure)}"
    return ""


def _text(value: object) -> object:
    """Formats a failure, dictionary or list as one line. Scalars are returned unchanged."""
    if not isinstance(value, dict | list):
        return value
    if not isinstance(value, dict) or "message" not in value:
        return value_text(value)
    failure = cast(Document, value)
    code = failure.get("error_code") or failure.get("code")
    where = " ".join(
        str(failure[name])
        for name in ("location", "command_type", "command_name", "command_index")
        if failure.get(name) is not None
    )
    return f"[{code}] {failure['message']}" + (f" (at {where})" if where else "")


def _entry_row(entry: Document) -> list[object]:
    cells = {**entry, "type": entry_word(entry)}
    return [*(cells.get(name) for name in _ENTRY_COLUMNS), _rest(entry)]


def _rest(entry: Document) -> str:
    known = (*_ENTRY_COLUMNS, "is_command")
    return ", ".join(
        field_text(name, _text(value) if name == "failure" else value)
        for name, value in entry.items()
        if name not in known
    )


def _act(
    verb: str, question: str, context: CliContext, selection: Selection, yes: bool, dry_run: bool
) -> None:
    if dry_run:
        preview(context, verb, selection)
        return
    if selection.is_filter:
        act_on_matching(context, verb, selection, question.format, yes, {})
        return
    if verb not in _UNCONFIRMED:
        confirm(question.format(_count(selection.ids)), yes)
    _each(context, verb, selection.ids, {})


@invocations.command()
@selection_options
@dry_run_option
@confirm_option
@admin_options
def cancel(
    context: CliContext, yes: bool, dry_run: bool, **chosen: Unpack[SelectionOptions]
) -> None:
    """Cancel invocations, letting their handlers clean up and compensate.

    An invocation is shown as cancelling until its handler finishes. It ends without cleanup if the
    handler can't receive the cancellation, either because it keeps failing before it waits for
    anything or because no connected worker has compatible code.
    """
    _act("cancel", "Cancel {}?", context, make_selection(**chosen), yes, dry_run)


@invocations.command()
@selection_options
@dry_run_option
@confirm_option
@admin_options
def kill(context: CliContext, yes: bool, dry_run: bool, **chosen: Unpack[SelectionOptions]) -> None:
    """Stop invocations and their calls immediately, without cleanup or compensation."""
    _act("kill", "Kill {} without cleanup?", context, make_selection(**chosen), yes, dry_run)


@invocations.command()
@selection_options
@dry_run_option
@confirm_option
@admin_options
def purge(
    context: CliContext, yes: bool, dry_run: bool, **chosen: Unpack[SelectionOptions]
) -> None:
    """Delete completed invocations, including their results and journals.

    Use this command to delete invocations before their retention period expires. With only
    --service and --key, it also deletes the promises of a workflow that was never started.
    """
    selection = make_selection(**chosen)
    purge_promises(context, selection.query, yes, dry_run)
    _act("purge", "Delete {}?", context, selection, yes, dry_run)


@invocations.command("purge-journal")
@selection_options
@dry_run_option
@confirm_option
@admin_options
def purge_journal(
    context: CliContext, yes: bool, dry_run: bool, **chosen: Unpack[SelectionOptions]
) -> None:
    """Delete the journals of completed invocations, but keep their results."""
    _act(
        "purge-journal",
        "Delete the journal of {}?",
        context,
        make_selection(**chosen),
        yes,
        dry_run,
    )


@invocations.command()
@selection_options
@dry_run_option
@confirm_option
@admin_options
def pause(
    context: CliContext, yes: bool, dry_run: bool, **chosen: Unpack[SelectionOptions]
) -> None:
    """Pause invocations after their current step.

    Pending and scheduled invocations are skipped. To hold those too, use `perdure services pause`.
    """
    _act("pause", "Pause {}?", context, make_selection(**chosen), yes, dry_run)


@invocations.command()
@selection_options
@dry_run_option
@confirm_option
@admin_options
def start(
    context: CliContext, yes: bool, dry_run: bool, **chosen: Unpack[SelectionOptions]
) -> None:
    """Start delayed invocations now, instead of at their scheduled time."""
    _act("start", "Start {} now?", context, make_selection(**chosen), yes, dry_run)


@invocations.command()
@selection_options
@click.option(
    "--deployment",
    metavar="latest|keep|ID",
    help="Resume on this deployment, whose code must be compatible with the journal. If an "
    "invocation is failing, pause it first.",
)
@click.option(
    "--accept-arguments",
    is_flag=True,
    help="Reuse the recorded results, even if the code now passes their arguments to different "
    "steps or calls.",
)
@dry_run_option
@confirm_option
@admin_options
def resume(
    context: CliContext,
    deployment: str | None,
    accept_arguments: bool,
    yes: bool,
    dry_run: bool,
    **chosen: Unpack[SelectionOptions],
) -> None:
    """Resume paused invocations, or immediately retry invocations that are failing."""
    selection = make_selection(**chosen)
    query = {"deployment": deployment} if deployment else {}
    if dry_run:
        preview(context, "resume", selection)
    elif accept_arguments:
        left_out = report_left_out(context, "resume", selection)
        ids = selection.ids or tuple(selection.find(context, "resume"))
        if not ids:
            report_empty("resume", left_out)
        elif selection.is_filter:
            confirm(f"Resume {_count(ids)}, even if steps would get the wrong results?", yes)
        _each(context, "resume", ids, {**query, "accept_arguments": "true"})
    elif selection.is_filter:
        act_on_matching(context, "resume", selection, "Resume {}?".format, yes, {**query})
    else:
        _each(context, "resume", selection.ids, query)


@invocations.command()
@click.argument("ids", metavar="[ID]...", nargs=-1, type=identifier)
@click.option(
    "--from", "source", metavar="HOST", help="Move all invocations that are on this host."
)
@click.option(
    "--to",
    metavar="HOST",
    help="Host to move the invocations to.  [default: any host with a worker]",
)
@dry_run_option
@confirm_option
@admin_options
def move(
    context: CliContext,
    ids: tuple[str, ...],
    source: str | None,
    to: str | None,
    yes: bool,
    dry_run: bool,
) -> None:
    """Move sticky invocations to another host.

    Pass invocation ids or --from. Local files are not moved.
    """
    if bool(ids) == bool(source):
        raise click.UsageError("pass either invocation ids or --from HOST")
    if source:
        ids = tuple(_on_host(context, source))
    if dry_run:
        show_preview(context, "move", [*ids], len(ids))
        return
    if source:
        if ids:
            confirm(f"Move {_count(ids)} away from {source}?", yes)
        else:
            print_message(f"Host {source} has no in-flight invocations.")
    _each(context, "move", ids, {"host": to} if to else {})


def _on_host(context: CliContext, host: str) -> Iterator[str]:
    """Yields the IDs of unfinished sticky invocations that are assigned to ``host``."""
    query = {**filters(None, None, None, (*_STARTED, "scheduled")), "limit": str(_PAGE)}
    while True:
        page = context.client.get("/perdure/invocations", query)
        rows = rows_of(page, "invocations")
        for row in rows:
            if normalize_host(str(row.get("sticky_host", ""))) == normalize_host(host):
                yield str(row["id"])
        if "cursor" not in page:
            return
        query["cursor"] = str(page["cursor"])


@invocations.command()
@click.argument("invocation_id", metavar="ID", type=identifier)
@click.option(
    "--from-step",
    metavar="NAME",
    help="Rerun from this step or call, reusing earlier results. If the name occurs more "
    "than once, use NAME#2 or NAME#last.",
)
@click.option(
    "--from-start",
    is_flag=True,
    help="Rerun from the start, reusing only the input. This is the default.",
)
@click.option(
    "--interrupt",
    is_flag=True,
    help="If the invocation is unfinished, stop it without cleanup and rerun it under its own id, "
    "from the start or from --from-step. Its callers keep waiting, and calls that it made from "
    "that point on are cancelled.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Rerun even if a compensation has failed, or if the rerun would rely on work that may "
    "have been undone or killed.",
)
@click.option(
    "--from",
    "from_index",
    type=click.IntRange(0),
    help="Reuse the journal up to this entry. Not supported for workflows.",
)
@click.option(
    "--deployment",
    metavar="latest|keep|ID",
    help="Deployment to run on.  [default: latest, or keep with --from]",
)
@admin_options
def rerun(
    context: CliContext,
    invocation_id: str,
    from_step: str | None,
    from_start: bool,
    interrupt: bool,
    force: bool,
    from_index: int | None,
    deployment: str | None,
) -> None:
    """Rerun an invocation, and print the id of the rerun.

    The invocation must have completed, unless you pass --interrupt.
    """
    if interrupt and from_index is not None:
        raise click.UsageError("--interrupt can't be combined with --from: use --from-step")
    if from_step is not None:  # an older node would ignore it, and repeat every step
        check_release(context, "--from-step")
    given = {"from_step": from_step, "from": from_index, "deployment": deployment}
    # Under its former name, the command reruns a workflow only if a flag asks for it.
    is_explicit = interrupt or click.get_current_context().info_name == "rerun"
    if from_start or (is_explicit and from_step is None and from_index is None):
        given["from_entry"] = 0
    given["interrupt"] = "true" if interrupt else None
    given["force"] = "true" if force else None
    query = {name: str(value) for name, value in given.items() if value is not None}
    path = path_to("/invocations", invocation_id, "restart-as-new")
    original: Document = {}
    with suppress(AdminApiError):  # A rerun doesn't need the permission to look.
        original = context.client.get(path_to("/perdure/invocations", invocation_id))
    document = context.client.request("PATCH", path, query=query).document
    if earlier := original.get("rerun_as"):
        print_warning(f"{invocation_id} was already rerun as {earlier}, and is now running again")
    context.emit(document, lambda: click.echo(plain(document.get("new_invocation_id"))))


def _each(
    context: CliContext,
    operation: str,
    ids: tuple[str, ...],
    query: dict[str, str],
) -> None:
    """Applies an operation to each invocation, then exits with code 1 if any was rejected."""
    root = "/perdure/invocations" if operation in ("move", "start") else "/invocations"
    succeeded: list[str] = []
    accepted: set[str] = set()
    failed: list[Document] = []
    for invocation in ids:
        path = path_to(root, invocation, operation)
        try:
            status = context.client.request("PATCH", path, query=query).status
            succeeded.append(invocation)
            if status == _ACCEPTED:
                accepted.add(invocation)
        except AdminApiError as refused:
            failed.append(
                {"invocation_id": invocation, "code": refused.code, "message": refused.message}
            )
            print_error(refused.message, refused.code, where=invocation)

    def show() -> None:
        for invocation in succeeded:
            outcome = "accepted" if invocation in accepted else "done"
            print_message(f"{operation}: {invocation} {outcome}")
        if accepted:
            print_message(PENDING[operation])

    context.emit({"operation": operation, "succeeded": succeeded, "failed": failed}, show)
    if failed:
        raise click.exceptions.Exit(1)


def _count(ids: tuple[str, ...]) -> str:
    return ids[0] if len(ids) == 1 else f"{len(ids)} invocations"
