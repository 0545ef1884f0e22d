"""Tracks how an invocation changes between polls, for ``perdure invocations watch``.

Each poll returns the invocation's state, any new journal entries and the latest events. An
operation and its result are separate journal entries, which are merged into one ``Step`` for
display.
"""

import json
from datetime import datetime
from typing import cast

import msgspec

from perdure.cli.admin_client import Document, rows_of

# The fields whose changes are reported.
_STATE_FIELDS = (
    "status",
    "is_pausing",
    "is_cancelling",
    "cancel_reason",
    "deployment",
    "attempt_count",
    "step_attempts",
    "retry_count",
    "last_failure",
    "next_retry_at",
    "awaiting",
)
_ENDED = "completed"


class Step(msgspec.Struct):
    """One row of the timeline: a step, call, signal or other journal entry, with its result."""

    entry: Document
    is_waiting: bool
    # When the result was recorded, or None if there isn't one yet.
    done_at: str | None = None
    failure: object = None

    @property
    def took_ms(self) -> int | None:
        """How long the operation took to complete, or None if no result has been recorded."""
        if self.done_at is None:
            return None
        return time_ms(self.done_at) - time_ms(str(self.entry["appended_at"]))


class Timeline(msgspec.Struct):
    """The latest state of an invocation, with all its steps and events so far."""

    state: Document = msgspec.field(default_factory=dict[str, object])
    steps: list[Step] = msgspec.field(default_factory=list[Step])
    events: list[Document] = msgspec.field(default_factory=list[Document])
    next_index: int = 0
    is_gone: bool = False
    _waiting: dict[int, Step] = msgspec.field(default_factory=dict[int, Step])
    _known_events: set[str] = msgspec.field(default_factory=set[str])

    @property
    def is_over(self) -> bool:
        """True if the invocation has ended, or no longer exists."""
        return self.is_gone or self.state.get("status") == _ENDED

    def update(self, document: Document) -> list[Document]:
        """Merges a poll response into the timeline, and returns a list of changes.

        The response's journal must start at ``next_index``.
        """
        changes: list[Document] = []
        continued_at = document.get("continued_at")
        if continued_at != self.state.get("continued_at"):
            failure = document.get("first_failure")
            changes.append({"change": "continued", "at": continued_at, "first_failure": failure})
            if self.next_index:  # The journal has been cut since the last poll, so read it again.
                self.steps, self.events, self.next_index, self._waiting = [], [], 0, {}
                self.state = {**self.state, "continued_at": continued_at, "next_from": 0}
                return changes
        for entry in rows_of(document, "journal"):
            if entry.get("index") == self.next_index:
                self.next_index += 1
                self._add(entry)
                changes.append({"change": "step", **entry})
        for event in rows_of(document, "events"):
            key = json.dumps(event, sort_keys=True)
            if key not in self._known_events:
                self._known_events.add(key)
                self.events.append(event)
                changes.append({"change": "event", **event})
        before = self.state
        self.state = document
        changed = {
            name: document.get(name) for name in _STATE_FIELDS if _differs(name, before, document)
        }
        if "attempt_count" in changed and "step_attempts" in document:
            changed["step_attempts"] = document["step_attempts"]
        # Hold back state changes until the last page, so that completion is never reported before
        # the final journal entry.
        if changed and "next_from" not in document:
            changes.append({"change": "state", "status": document.get("status"), **changed})
            if self.is_over:
                names = ("completed_at", "result", "cancel_reason")
                ending = {name: document[name] for name in names if name in document}
                changes.append({"change": "ended", **ending})
        elif changed:
            kept = {name: before[name] for name in _STATE_FIELDS if name in before}
            rest = {name: value for name, value in document.items() if name not in _STATE_FIELDS}
            self.state = {**rest, **kept}
        return changes

    def mark_gone(self) -> list[Document]:
        """Records that the server no longer has the invocation, and returns a ``gone`` change.

        This happens when an invocation completes and has no retention period.
        """
        self.is_gone = True
        return [{"change": "gone"}]

    def _add(self, entry: Document) -> None:
        numbers = entry.get("completion_ids")
        ids = cast(list[int], numbers) if isinstance(numbers, list) else []
        if not entry.get("is_command") and ids:
            step = self._waiting.pop(ids[0], None)
            if step is not None:
                step.is_waiting = False
                step.done_at = str(entry["appended_at"])
                step.failure = entry.get("failure")
            return
        # A call has two completions: its invocation ID and then its result. Wait for the last.
        step = Step(entry, bool(ids), failure=entry.get("failure"))
        self.steps.append(step)
        if ids:
            self._waiting[ids[-1]] = step


def time_ms(text: str) -> int:
    """Converts an ISO 8601 timestamp to milliseconds since the epoch."""
    return round(datetime.fromisoformat(text).timestamp() * 1000)


def _differs(name: str, before: Document, after: Document) -> bool:
    return before.get(name) != after.get(name)
