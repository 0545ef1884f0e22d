"""Lets a notification end a step's backoff early, so that the handler can react to it.

A session keeps the *wake index* in memory: the first journal entry that the failed attempt hadn't
seen. A pooled invocation has no session during a long delay, so the index is appended to its stored
step report. Every release ignores that extra element, so it needs no new apply version.
"""

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import RunningSteps, Started
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.protocol.step_starts import read_mark
from perdure.proto.frames import is_command
from perdure.proto.step_reports import NO_STEPS, StepReport, decode_report, encode_report


class _WakeableReport(StepReport, frozen=True):
    wake_index: int | None = None


_decode = msgspec.msgpack.Decoder(_WakeableReport).decode


def with_wake_index(steps: RunningSteps | None, wake_index: int | None) -> RunningSteps:
    """Returns ``steps`` with its wake index replaced, or removed if ``wake_index`` is None."""
    report = decode_report(steps.report) if steps is not None and steps.report else NO_STEPS
    if wake_index is not None:
        report = _WakeableReport(**msgspec.structs.asdict(report), wake_index=wake_index)
    return RunningSteps(steps.worker if steps is not None else None, encode_report(report))


def wake_index_of(steps: RunningSteps | None) -> int | None:
    return _decode(steps.report).wake_index if steps is not None and steps.report else None


def has_unseen_notification(
    store: PartitionStore, id: InvocationId, wake_index: int | None
) -> bool:
    """Returns whether the journal has a result or signal at or after ``wake_index``."""
    if wake_index is None or not isinstance(row := store.invocations.get(id), Started):
        return False
    for index in reversed(range(wake_index, row.progress.journal_length)):
        entry = store.journal.get(id, index_suffix(index))
        if entry is not None and not is_command(entry.type) and read_mark(entry) is None:
            return True
    return False
