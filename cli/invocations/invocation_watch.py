"""``perdure invocations watch``: shows the progress of an invocation until it ends."""

import sys
import threading
from typing import TYPE_CHECKING, cast

import click

from perdure.cli.admin_client import Document, path_to
from perdure.cli.errors import AdminApiError
from perdure.cli.invocations.invocation_attempts import describe_step_attempts
from perdure.cli.invocations.invocation_text import (
    awaited_text,
    entry_duration,
    entry_word,
    event_word,
    field_text,
    name_completions,
    status_word,
)
from perdure.cli.invocations.invocation_timeline import Step, Timeline, time_ms
from perdure.cli.options import CliContext, admin_options, identifier
from perdure.cli.output import format_json, plain
from perdure.core.clock import SystemClock
from perdure.core.durations import format_duration

if TYPE_CHECKING:
    from rich.console import Group
    from rich.table import Table

_PAGE = "500"
_INTERVAL_SECONDS = 0.5
_NOT_FOUND = 404
_EVENTS_SHOWN = 5
# The number of screen lines reserved for everything but the steps and events.
_FRAME_LINES = 8
# Only the status lines are truncated. The final result and `describe` show failures in full.
_FAILURE_LENGTH_MAX = 300
_MARKS = {True: "…", False: "✓"}
# Fields with their own column or line.
_SHOWN_ELSEWHERE = (
    "index",
    "type",
    "name",
    "size",
    "appended_at",
    "is_command",
    "completion_ids",
    "failure",
)


@click.command()
@click.argument("invocation_id", metavar="ID", type=identifier)
@click.option(
    "--interval",
    type=click.FloatRange(0.05, 60),
    default=_INTERVAL_SECONDS,
    show_default=True,
    help="Seconds between updates.",
)
@admin_options
def watch(context: CliContext, invocation_id: str, interval: float) -> None:
    """Follow an invocation's steps, attempts and errors until it finishes.

    With --json, or when the output is piped, prints one line per change.
    """
    timeline = Timeline()
    if context.as_json or not sys.stdout.isatty():
        _follow(context, invocation_id, timeline, interval)
    else:
        _show(context, invocation_id, timeline, interval)


def _follow(context: CliContext, invocation_id: str, timeline: Timeline, interval: float) -> None:
    while True:
        for change in poll(context, invocation_id, timeline):
            if context.as_json:
                click.echo(format_json(change))
            else:
                click.echo(describe(change, timeline))
        if timeline.is_over:
            return
        if "next_from" not in timeline.state:
            wait(interval)


def _show(context: CliContext, invocation_id: str, timeline: Timeline, interval: float) -> None:
    from rich.live import Live

    clock = SystemClock()
    poll(context, invocation_id, timeline)
    with Live(auto_refresh=False) as live:
        while True:
            height = live.console.height
            live.update(render(timeline, clock.now_ms(), height), refresh=True)
            if timeline.is_over:
                live.update(render(timeline, clock.now_ms(), len(timeline.steps) + height))
                return
            if "next_from" not in timeline.state:
                wait(interval)
            poll(context, invocation_id, timeline)


def poll(context: CliContext, invocation_id: str, timeline: Timeline) -> list[Document]:
    """Fetches the invocation, updates ``timeline``, and returns the changes since the last poll.

    Raises:
        AdminApiError: The first poll didn't find the invocation, or the node returned another
            error.
    """
    path = path_to("/perdure/invocations", invocation_id)
    query = {"from": str(timeline.next_index), "limit": _PAGE}
    try:
        return timeline.update(context.client.get(path, query))
    except AdminApiError as refused:
        if refused.status != _NOT_FOUND or not timeline.state:
            raise
        return timeline.mark_gone()


def wait(seconds: float) -> None:
    """Sleeps between polls. Ctrl-C interrupts the sleep."""
    threading.Event().wait(seconds)


def describe(change: Document, timeline: Timeline) -> str:
    """Formats a timeline change as one line."""
    at = change.get("appended_at") or change.get("at") or change.get("completed_at") or ""
    match change["change"]:
        case "step":
            words = [f"#{change['index']}", entry_word(change), _details(change)]
        case "event":
            words = [event_word(change), _failure(change.get("failure"))]
        case "state":
            words = [f"is {status_word(change)}", *_facts(change, timeline)]
        case "continued":
            words = [_continuation(change)]
        case "ended":
            words = ["ended:", _outcome(change)]
        case _:
            words = ["ended, and its result is not retained"]
    return " ".join(word for word in (str(at), *words) if word)


def render(timeline: Timeline, now_ms: int, height: int) -> "Group":
    """Renders the invocation's state, recent events and as many recent steps as will fit."""
    from rich.console import Group
    from rich.text import Text

    state = timeline.state
    head = Text(plain(state.get("target")), style="bold")
    head.append(f"  {plain(status_word(state))}", style=_style(timeline))
    lines = [head, Text(plain(state.get("id")), style="dim")]
    lines += [Text(text) for text in _status_lines(timeline, now_ms)]
    events = timeline.events[-_EVENTS_SHOWN:]
    room = max(height - _FRAME_LINES - len(events), 5)
    hidden = max(len(timeline.steps) - room, 0)
    if hidden:
        lines.append(Text(f"({hidden} earlier steps)", style="dim"))
    steps = _steps(timeline.steps[hidden:], now_ms)
    tail = [
        Text(
            f"{plain(event.get('at'))}  {plain(event_word(event))}  "
            f"{plain(_failure(event.get('failure')))}".rstrip(),
            style="yellow",
            no_wrap=True,
            overflow="ellipsis",
        )
        for event in events
    ]
    return Group(*lines, steps, *tail)


def _steps(steps: list[Step], now_ms: int) -> "Table":
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, pad_edge=False, show_header=False)
    for step in steps:
        entry = step.entry
        if step.failure is not None:
            mark, style = "✗", "red"
        else:
            mark, style = _MARKS[step.is_waiting], "yellow" if step.is_waiting else "green"
        if step.is_waiting:
            took = entry_duration(entry, _since(str(entry["appended_at"]), now_ms))
        else:
            took = entry_duration(entry, step.took_ms) if step.took_ms is not None else ""
        what = " ".join(text for text in (_details(entry), _failure(step.failure)) if text)
        table.add_row(
            Text(mark, style=style),
            Text(str(entry["index"]), style="dim"),
            Text(plain(entry_word(entry))),
            Text(plain(what), no_wrap=True, overflow="ellipsis"),
            Text(took, style="dim"),
        )
    return table


def _status_lines(timeline: Timeline, now_ms: int) -> list[str]:
    state = timeline.state
    if timeline.is_gone:
        return ["The invocation has ended, and its result is not retained."]
    lines: list[str] = []
    if timeline.is_over:
        lines.append(_outcome(state))
    elif facts := _facts(state, timeline):
        lines.append(", ".join(facts))
    if "continued_at" in state:
        lines.append(_shorten(f"{state['continued_at']} {_continuation(state)}"))
    if "next_retry_at" in state:
        left = max(time_ms(str(state["next_retry_at"])) - now_ms, 0)
        lines.append(f"next attempt in {format_duration(left)}")
    if "last_failure" in state and not timeline.is_over:
        lines.append(_shorten(_failure(state["last_failure"])))
    return [plain(line) for line in lines]


def _shorten(text: str) -> str:
    return f"{text[:_FAILURE_LENGTH_MAX]}…" if len(text) > _FAILURE_LENGTH_MAX else text


def _continuation(state: Document) -> str:
    first = cast(Document | None, state.get("first_failure"))
    return f"continued, first failed at {first['at']}: {_failure(first)}" if first else "continued"


def _facts(state: Document, timeline: Timeline) -> list[str]:
    facts: list[str] = []
    if state.get("is_pausing"):
        facts.append("pausing")
    if state.get("is_cancelling"):
        facts.append(f"cancelling{_cancel_reason(state)}")
    if step_attempts := describe_step_attempts(state):
        facts += step_attempts
    elif state.get("attempt_count"):
        facts.append(f"attempt {state['attempt_count']}")
    if state.get("deployment"):
        facts.append(f"on {state['deployment']}")
    if state.get("moved"):
        facts.append("moved to new code")
    if state.get("retry_count"):
        facts.append(f"{state['retry_count']} retries")
    if state.get("awaiting") is not None:
        completions = name_completions(step.entry for step in timeline.steps)
        awaited = awaited_text(cast(Document, state["awaiting"]), completions)
        facts.append(f"waiting for {plain(awaited)}")
    return facts


def _details(entry: Document) -> str:
    facts = [plain(entry["name"])] if entry.get("name") else []
    for name, value in entry.items():
        if _is_detail(name):
            facts.append(field_text(name, value))
    return ", ".join(facts)


def _is_detail(name: str) -> bool:
    return name not in _SHOWN_ELSEWHERE and name != "change"


def _failure(value: object) -> str:
    if not isinstance(value, dict):
        return ""
    failure = cast(Document, value)
    code = failure.get("error_code") or failure.get("code")
    return f"[{code}] {plain(failure.get('message'))}"


def _outcome(state: Document) -> str:
    value = state.get("result")
    result = cast(Document, value) if isinstance(value, dict) else {}
    outcome = status_word(state)
    if outcome == "succeeded":
        return outcome
    if outcome == "failed":
        return f"failed {_failure(result)}"
    return f"{outcome}{_cancel_reason(state)}"


def _cancel_reason(state: Document) -> str:
    return f" ({state['cancel_reason']})" if state.get("cancel_reason") else ""


def _style(timeline: Timeline) -> str:
    styles = {"succeeded": "green", "failed": "red", "paused": "red", "failing": "yellow"}
    return styles.get(status_word(timeline.state), "cyan")


def _since(moment: str, now_ms: int) -> int:
    # Clock skew between the node and this machine could make the difference negative.
    return max(now_ms - time_ms(moment), 0)
