"""The progress lines of ``perdure call``: a condensed form of ``invocations watch``, on stderr."""

from http import HTTPStatus
from typing import cast

from perdure.cli.admin_client import Document, path_to, rows_of
from perdure.cli.errors import AdminApiError
from perdure.cli.invocations.invocation_cause import FAILING
from perdure.cli.invocations.invocation_text import entry_word, event_word
from perdure.cli.invocations.invocation_timeline import Step, Timeline
from perdure.cli.invocations.invocation_watch import poll, wait
from perdure.cli.options import CliContext
from perdure.cli.output import plain, print_message, style
from perdure.core.errors import NodeUnreachable
from perdure.proto.error_source import Source, is_proxy_failure

# Polling starts quickly, because most calls are short.
_INTERVAL_S_MIN = 0.02
_INTERVAL_S_MAX = 0.5
_SHOWN_ENTRIES = ("Run", "Call", "OneWayCall", "Sleep")
# The status reasons of an invocation that may be waiting for another one.
_BLOCKED = ("call", "several", "key_held")
# By status reason: advice, and the verb of `perdure invocations` that completes it.
_NEXT_STEPS = {
    "failing": ("Errors other than TerminalError are retried. Fix the cause, or run", "cancel"),
    "gave_up": ("Fix the cause, then run", "resume"),
}


def follow(context: CliContext, id: str, flags: str) -> Timeline:
    """Prints an invocation's progress until it ends, even if the node restarts in the meantime.

    ``flags`` are appended to the commands that it suggests.
    """
    progress, interval_s = _Progress(context, id, flags), _INTERVAL_S_MIN
    while True:
        try:
            progress.update()
        except (NodeUnreachable, AdminApiError) as error:
            if isinstance(error, AdminApiError) and not _is_transient(error):
                raise
            progress.show_status(f"waiting for the node: {error.message}")
        else:
            if progress.timeline.is_over:
                return progress.timeline
            if "next_from" in progress.timeline.state:
                continue
        wait(interval_s)
        interval_s = min(interval_s * 2, _INTERVAL_S_MAX)


def _is_transient(error: AdminApiError) -> bool:
    source: Source = "admin" if error.code else "proxy"
    return error.status >= HTTPStatus.BAD_GATEWAY or is_proxy_failure(error.status, source)


class _Progress:
    """Prints each finished step, each failure, and what the invocation is waiting for."""

    def __init__(self, context: CliContext, id: str, flags: str) -> None:
        self.timeline = Timeline(state={"id": id})
        self._context, self._id, self._flags = context, id, flags
        self._unfinished: list[Step] = []
        self._status = ""
        self._failing = ("", "")

    def update(self) -> None:
        known = len(self.timeline.steps)
        changes = poll(self._context, self._id, self.timeline)
        current = _reason(self.timeline.state).get("error")  # shown with the status
        for change in changes:
            is_failure = change["change"] == "event" and "failure" in change
            if is_failure and (message := _message(change["failure"])) != current:
                _show("!", "yellow", f"{event_word(change)}: {message}")
        steps = self._unfinished + self.timeline.steps[known:]
        self._unfinished = [step for step in steps if step.is_waiting]
        for step in steps:
            if not step.is_waiting and step.entry["type"] in _SHOWN_ENTRIES:
                _show_step(step)
        if not self.timeline.is_over and "next_from" not in self.timeline.state:
            self._show_reason()

    def show_status(self, text: str) -> None:
        if text != self._status:
            self._status = text
            _show("…", "yellow", text)

    def _show_reason(self) -> None:
        cause, prefix = self.timeline.state, ""
        if _reason(cause).get("code") in _BLOCKED:
            for link in rows_of(self._fetch(self._id, "why"), "chain")[1:]:
                if _reason(link).get("code") in (*FAILING, "service_paused"):
                    cause, prefix = link, f"{link.get('target', link['id'])}: "
        reason = _reason(cause)
        if reason.get("code") in FAILING:
            self._show_failure(str(cause["id"]), prefix, reason)
        elif reason.get("code") == "service_paused":
            self.show_status(f"{prefix}{reason['sentence']}")
        elif reason.get("code") == "working":
            if step := cast(Document | None, cause.get("running_step")):
                self.show_status(f"running {step['name']}")
        elif reason:
            self.show_status(str(reason["short"]))

    def _show_failure(self, id: str, prefix: str, reason: Document) -> None:
        text = f"{prefix}{reason['sentence']}"
        # While a worker retries a step on its own, only the step's history has the error.
        if text != self._status and "error" not in reason:
            for history in rows_of(self._fetch(id, "times"), "attempt_histories"):
                for attempt in rows_of(history, "attempts")[-1:]:
                    if "message" in attempt:
                        step = history.get("step", "attempt")
                        _show("!", "yellow", f"{prefix}{step} failed: {attempt['message']}")
        self.show_status(text)
        code, subject = str(reason["code"]), f"{plain(id)}{self._flags}"
        if (id, code) != self._failing:
            self._failing = id, code
            print_message(f"    For the traceback, run `perdure invocations describe {subject}`.")
            if code in _NEXT_STEPS:
                advice, verb = _NEXT_STEPS[code]
                print_message(f"    {advice} `perdure invocations {verb} {subject}`.")

    def _fetch(self, id: str, part: str) -> Document:
        try:
            return self._context.client.get(path_to("/perdure/invocations", id, part))
        except AdminApiError as error:
            if error.status != HTTPStatus.NOT_FOUND:
                raise
            return {}  # it has just ended, which the next poll reports


def _show_step(step: Step) -> None:
    subject = step.entry.get("target") or step.entry.get("name") or ""
    text = f"{entry_word(step.entry)} {subject}".rstrip()
    if step.failure is None:
        _show("✓", "green", text)
    else:
        _show("✗", "red", f"{text}: {_message(step.failure)}")


def _show(mark: str, colour: str, text: str) -> None:
    print_message(f"  {style(mark, colour)} {plain(text)}")


def _reason(invocation: Document) -> Document:
    return cast(Document, invocation.get("reason", {}))


def _message(failure: object) -> str:
    return " ".join(str(cast(Document, failure).get("message", "")).split())
