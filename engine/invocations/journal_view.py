"""Finds the commands behind an invocation's waits, without reading its whole journal."""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.invocations.coalesced_callers import reported_callee
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import Invocation, Target
from perdure.engine.tables.journal import Entry, completion_suffix
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import is_command
from perdure.proto.journal_commands import COMMANDS, decode_entry

# The maximum number of entries that a binary search reads.
_PROBES_MAX = 128

ReadEntry = Callable[[int], Entry | None]
"""Returns the journal entry at an index."""


class Journal(msgspec.Struct, frozen=True):
    """A read-only view of an invocation's journal."""

    id: InvocationId
    target: Target
    length: int
    read: ReadEntry
    is_complete: Callable[[int], bool]
    # Returns the invocation ID that a completion reported, or None if it hasn't arrived.
    callee_of: Callable[[int], InvocationId | None]

    def commands_back(self, entries_max: int) -> Iterator[tuple[int, Entry, Any]]:
        """Yields ``(index, entry, message)`` for each recent command, newest first.

        Only the last ``entries_max`` journal entries are examined.
        """
        for index in range(self.length - 1, max(self.length - 1 - entries_max, 0), -1):
            entry = self.read(index)
            if entry is None:
                return
            if is_command(entry.type) and entry.type in COMMANDS:
                message = decode_entry(entry.type, entry.payload)
                if message is not None:
                    yield index, entry, message

    def find_command(self, completion: int) -> tuple[int, Entry, Any] | None:
        """Searches the journal for the command that has the given completion ID.

        Returns ``(index, entry, message)``, or None if it isn't found within ``_PROBES_MAX`` reads.

        Commands appear in order of completion ID, so this is a binary search. However, some entries
        don't reveal which half to search next, such as the result of an earlier command. Both
        halves are then kept, so there can be several ranges left to search. The search takes turns
        reading from the first, the last and the longest of them.
        """
        spans = [range(1, self.length)]
        for probe in range(_PROBES_MAX):
            if not (spans := [span for span in spans if span]):
                break
            at = (0, len(spans) - 1, spans.index(max(spans, key=len)))[probe % 3]
            span = spans[at]
            index = span[len(span) // 2]
            if (entry := self.read(index)) is None:
                break
            message: Any = decode_entry(entry.type, entry.payload)
            before = [*spans[:at], range(span.start, index)]
            after = [range(index + 1, span.stop), *spans[at + 1 :]]
            spans = before + after
            if isinstance(message, pb.NotificationMessage):
                if message.completion_id >= completion:
                    spans = before
            elif message is not None and (ids := completions_of(entry, message) - {0}):
                if completion in ids:
                    return index, entry, message
                spans = before if max(ids) > completion else after
        return None


def journal_of(store: PartitionStore, id: InvocationId, row: Invocation, length: int) -> Journal:
    def read(index: int) -> Entry | None:
        return store.journal.get(id, index_suffix(index))

    def is_complete(completion: int) -> bool:
        return store.notifications.get(id, completion_suffix(completion)) is not None

    callee_of = partial(reported_callee, store, id)
    return Journal(id, row.spec.target, length, read, is_complete, callee_of)


def completions_of(entry: Entry, message: Any) -> set[int]:
    return {getattr(message, name) for name in COMMANDS[entry.type].completion_fields}


def leaves_of(future: Future) -> tuple[set[int], set[int], set[str]]:
    """Collects everything that a future and its nested futures are waiting for.

    Returns ``(completion IDs, signal numbers, signal names)``. The cancel signal is left out.
    """
    completions, signals, names = set[int](), set[int](), set[str]()
    nodes = [future]
    for node in nodes:
        completions.update(node.completions)
        signals.update(node.signals)
        names.update(node.names)
        nodes += node.nested
    return completions, signals - {CANCEL_SIGNAL}, names
