"""Finds the journal entries that contain the results of an invocation's calls.

The engine indexes these entries only until the invocation completes. For a completed invocation,
this module builds an index by scanning the journal, and caches it.
"""

from collections.abc import AsyncGenerator, Callable

from perdure.admin.api.http.context import Context
from perdure.core.ids import InvocationId, partition_key_of
from perdure.core.limits import INSPECTION_BYTES_PER_ITERATION
from perdure.engine.tables.invocations import Completed
from perdure.engine.tables.journal import completion_suffix, unpack_notification
from perdure.engine.tables.keys import index_suffix
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType

FindResult = Callable[[int], int | None]
"""Returns the journal index of a completion, or None if it hasn't arrived."""

_COMPLETIONS = (
    MessageType.CALL_COMPLETION,
    MessageType.CALL_INVOCATION_ID_COMPLETION,
    MessageType.ATTACH_INVOCATION_COMPLETION,
)
_ENTRY_OVERHEAD_BYTES = 2048  # so that small entries are read a few hundred at a time


async def result_finder(context: Context, id: InvocationId) -> FindResult:
    """Returns a function that maps a completion ID to the journal index of its result.

    The invocation must be in a local partition. The function is valid only until the next
    ``await``.
    """
    store = context.gateway.store(partition_key_of(id))
    row = store.invocations.get(id)
    if isinstance(row, Completed):
        key = ("results", id, row.spec.accepted_lsn)
        progress = _index_results(context, id, row.progress.journal_length)
        return (await context.scans.read_once(key, progress)).get

    def find(completion: int) -> int | None:
        known = store.notifications.get(id, completion_suffix(completion))
        return None if known is None else unpack_notification(known)[0]

    return find


async def _index_results(
    context: Context, id: InvocationId, length: int
) -> AsyncGenerator[dict[int, int], None]:
    indexes: dict[int, int] = {}
    store, read_bytes = context.gateway.store(partition_key_of(id)), 0
    for index in range(length):
        if (entry := store.journal.get(id, index_suffix(index))) is None:
            break  # purged in the meantime
        if entry.type in _COMPLETIONS:
            indexes[pb.NotificationMessage.FromString(entry.payload).completion_id] = index
        read_bytes += len(entry.payload) + _ENTRY_OVERHEAD_BYTES
        if read_bytes > INSPECTION_BYTES_PER_ITERATION:
            yield indexes
            store, read_bytes = context.gateway.store(partition_key_of(id)), 0
    yield indexes
