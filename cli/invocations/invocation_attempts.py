"""Shows the attempts of failed steps in ``perdure invocations describe`` and ``watch``."""

from typing import cast

import click

from perdure.cli.admin_client import Document, rows_of
from perdure.cli.errors import AdminApiError
from perdure.cli.invocations.invocation_timeline import time_ms
from perdure.cli.options import CliContext
from perdure.cli.output import emit_table, plain
from perdure.core.durations import format_duration
from perdure.core.errors import NotFound

ATTEMPT_FIELDS = ("attempt_histories", "current_failure")
"""The fields that ``fetch_attempts`` can return."""

_HISTORIES_SHOWN = 10


def fetch_attempts(context: CliContext, path: str) -> Document:
    """Fetches the retry history of each failed step of the invocation at API path ``path``.

    For the step that is currently failing, the result also has stack traces and log lines. It is
    empty if the invocation has expired.
    """
    try:
        times = context.client.get(f"{path}/times")
        attempts = {name: times[name] for name in ("attempt_histories",) if name in times}
        if (completion := times.get("failing_completion_id")) is not None:
            attempts["current_failure"] = context.client.get(f"{path}/attempts/{completion}")
        return attempts
    except AdminApiError as error:  # the invocation has just expired
        if error.code != NotFound.code:
            raise
        return {}


def show_attempts(document: Document) -> None:
    """Prints a table of attempts, and then the current failure's stack trace and log lines."""
    histories = rows_of(document, "attempt_histories")
    if histories:
        click.echo()
        rows = [row for history in histories[-_HISTORIES_SHOWN:] for row in _rows(history)]
        emit_table(["STEP", "ATTEMPT", "STARTED", "TOOK", "WORKER", "RESULT"], rows)
    if len(histories) > _HISTORIES_SHOWN:
        click.echo(f"({len(histories) - _HISTORIES_SHOWN} more steps have failed: use --json)")
    if not (failure := cast(Document | None, document.get("current_failure"))):
        return
    attempt = rows_of(failure, "attempts")[-1]
    subject = f"step {plain(failure['step'])}" if "step" in failure else "the invocation"
    click.echo(f"\nAttempt {attempt['number']} of {subject} failed:")
    _show_text(attempt.get("stacktrace") or attempt.get("message"))
    if "logs" in attempt:
        click.echo("\nLast log lines:")
        _show_text(attempt["logs"])
    elif attempt.get("are_logs_hidden"):
        click.echo("\nIts log lines require the read permission.")


def describe_step_attempts(state: Document) -> list[str]:
    """Returns phrases like ``attempt 3 of charge`` for the first few steps being retried."""
    return [
        f"attempt {cast(int, each['failed']) + 1} of {plain(each['step'])}"
        for each in rows_of(state, "step_attempts")[:_HISTORIES_SHOWN]
    ]


def _rows(history: Document) -> list[list[object]]:
    name, previous = history.get("step", "(invocation)"), 0
    rows: list[list[object]] = []
    for attempt in rows_of(history, "attempts"):
        number = cast(int, attempt["number"])
        if number > previous + 1:
            rows.append([name, "…", "", "", "", f"{number - previous - 1} omitted"])
        previous = number
        took_ms = time_ms(str(attempt["ended_at"])) - time_ms(str(attempt["started_at"]))
        took = format_duration(max(took_ms, 0)) + ("+" if "is_end_estimated" in attempt else "")
        worker = f"{attempt['host']} (pid {attempt.get('pid')})" if "host" in attempt else ""
        result = ": ".join(str(attempt[key]) for key in ("outcome", "message") if key in attempt)
        rows.append([name, number, attempt["started_at"], took, worker, result])
    return rows


def _show_text(text: object) -> None:
    for line in str(text or "").splitlines():
        click.echo(f"  {plain(line)}")
