"""Saves the results of calls that succeed after their caller has failed.

A failure is kept for longer than a success, so a rerun can't rely on attaching to such a callee.
A call that fails isn't saved, because the rerun must wait for that call to continue.

The results share ``late_awakeables`` with late signals, and are deleted together with them.
"""

from collections.abc import Sequence

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import LATE_RESULTS
from perdure.engine.commands.commands import Complete
from perdure.engine.invocations.archive import charge_bytes, is_charged
from perdure.engine.tables.invocations import Completed
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T

# A debounced, batched or unique call also receives its callee's ID asynchronously.
_SAVED = (T.CALL_COMPLETION, T.CALL_INVOCATION_ID_COMPLETION, T.ATTACH_INVOCATION_COMPLETION)
# Starts the key suffix of a result. The row with exactly this suffix holds the latest one's LSN.
_RESULTS = b"\xfe"


def save(context: ApplyContext, row: Completed, command: Complete) -> None:
    """Saves a successful result that is addressed to a failed run, if the run can be rerun."""
    store, sink, size = context.store, command.sink, len(command.payload)
    if store.apply_version < LATE_RESULTS or row.is_success or not row.progress.journal_length:
        return
    if command.failed or sink.type not in _SAVED:
        return
    suffix = _RESULTS + index_suffix(sink.completion_id)
    if store.late_awakeables.get(sink.caller, suffix) is not None:
        return  # After data loss, a call may run twice. Only the first result counts.
    if is_charged(row) and not charge_bytes(context, row.spec, size):
        return
    entry = Entry(sink.type, command.payload, context.now_ms)
    store.late_awakeables.put(sink.caller, suffix, entry, size)
    latest = Entry(0, context.lsn.to_bytes(8), context.now_ms)
    store.late_awakeables.put(sink.caller, _RESULTS, latest)


def read(store: PartitionStore, id: InvocationId, journal: Sequence[Entry]) -> list[Entry]:
    """Returns the saved results that a run's journal lacks, in order of arrival."""
    late = [entry for _, entry in store.late_awakeables.scan(id) if entry.type in _SAVED]
    if not late:
        return []
    # A completed run has no index of its results, so ``save`` can't detect these duplicates.
    received = {_completion_id(entry) for entry in journal if entry.type in _SAVED}
    missing = (entry for entry in late if _completion_id(entry) not in received)
    return sorted(missing, key=lambda entry: entry.appended_at_ms)


def latest_lsn(store: PartitionStore, id: InvocationId) -> int:
    """Returns the LSN of the record that last saved a result for an invocation, or 0."""
    latest = store.late_awakeables.get(id, _RESULTS)
    return 0 if latest is None else int.from_bytes(latest.payload)


def _completion_id(entry: Entry) -> int:
    return pb.NotificationMessage.FromString(entry.payload).completion_id
