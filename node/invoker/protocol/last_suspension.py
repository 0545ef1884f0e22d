"""Describes an invocation's last suspension in the Start message (see ``proto/suspensions.py``).

The invocation's row forgets the wait when it resumes, which is just when the SDK needs it. The
``SUSPENDED`` event outlasts retries, pauses and failovers, and earlier releases stored it too.
A later wait in ``Progress.last_wait`` takes its place.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import Progress, Wait
from perdure.engine.tables.journal import EventKind
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.suspensions import Awaited


def add_last_suspension(
    start: pb.StartMessage, store: PartitionStore, id: InvocationId, progress: Progress
) -> None:
    """Adds the current run's last recorded wait to ``start``, if it is still retained."""
    if wait := progress.last_wait or _find_suspension(store, id, progress.event_count):
        _add_wait(start, wait)


def add_idle_wait(start: pb.StartMessage, awaited: Future, journal_length: int) -> None:
    """Describes an idle attempt as suspended, which it will be once a deploy stops its worker."""
    _add_wait(start, Wait(journal_length, awaited))


def _find_suspension(store: PartitionStore, id: InvocationId, event_count: int) -> Wait | None:
    for index in reversed(range(event_count)):
        event = store.events.get(id, index_suffix(index))
        if event is None:
            break
        if event.kind == EventKind.SUSPENDED:
            return Wait(event.after_index + 1, event.awaiting)
    return None


def _add_wait(start: pb.StartMessage, wait: Wait) -> None:
    start.entries_at_suspension = wait.journal_length
    if wait.awaiting is not None:
        start.awaited_at_suspension = _encode_leaves(wait.awaiting)


def _encode_leaves(tree: Future) -> bytes:
    completions: list[int] = []
    signals: list[int | str] = []
    nodes = [tree]
    for node in nodes:
        completions += node.completions
        signals += node.signals + node.names
        nodes += node.nested
    return msgspec.msgpack.encode(Awaited(completions, signals))
