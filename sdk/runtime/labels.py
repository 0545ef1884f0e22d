"""Tracks a running invocation's labels, and sends changes to the server.

Changes aren't journal entries. They accumulate while the handler replays, and only the difference
from the stored labels is sent. This happens before the next new command, or when the handler waits.
"""

from collections.abc import Iterable
from contextvars import ContextVar

from perdure.core.labels import format_labels, parse_labels
from perdure.proto.frames import MessageType
from perdure.sdk.protocol.journal import Journal


class LabelState:
    """An invocation's labels during one attempt, including changes that haven't been sent yet.

    ``text`` holds the serialized labels as of the start of the attempt.
    """

    def __init__(self, text: str) -> None:
        self._stored = dict(parse_labels(text))
        self._changes = dict[str, str]()

    def __str__(self) -> str:
        labels = self._stored | self._changes
        return format_labels(sorted(each for each in labels.items() if each[1]))

    def change(self, changes: Iterable[tuple[str, str]]) -> None:
        self._changes.update(changes)

    def send(self, journal: Journal) -> None:
        """Sends the labels that differ from the ones stored on the server."""
        stored = self._stored
        changes = [each for each in self._changes.items() if stored.get(each[0], "") != each[1]]
        self._changes.clear()
        if changes:
            stored.update(changes)
            journal.send(MessageType.SET_LABELS, format_labels(changes).encode())

    def send_unless_replaying(self, journal: Journal) -> None:
        if self._changes and not journal.is_replaying:
            self.send(journal)


current_labels: ContextVar[LabelState | None] = ContextVar("current_labels", default=None)
"""The labels of the invocation whose handler or step is running, for logs."""
