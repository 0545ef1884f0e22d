"""Derives deterministic ids for the reusable workflows that a handler starts.

Each run counts how many workflows it has started with a given key, and derives the next id from
that count. A rerun therefore arrives at the same ids, even if the handler's code has changed, and
attaches to the workflows that earlier runs started. Any further calls start new workflows.

The counters are stored in the ``notifications`` table, so they are deleted when the run ends.
"""

import hashlib

from msgspec.structs import replace

from perdure.core.hashing import workflow_use_uuid
from perdure.core.ids import InvocationId, make_invocation_id, partition_key_of
from perdure.engine.commands.effects import Append
from perdure.engine.tables.invocations import Spec, origin_of
from perdure.engine.tables.journal import start_count_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T

_Call = pb.CallCommandMessage | pb.OneWayCallCommandMessage


def identify_start(
    store: PartitionStore, caller: InvocationId, spec: Spec, start: Append
) -> Append:
    """Assigns a deterministic id to the reusable workflow that ``start`` calls.

    Returns an updated copy of ``start``, or ``start`` itself if it has an idempotency key. Each
    assignment advances the workflow key's counter, so call this exactly once, before appending
    ``start`` to the journal.
    """
    call, message = start.call, _parse(start.type_code, start.payload)
    assert call is not None
    if message.HasField("idempotency_key"):
        return start
    if spec.run is not None:
        _count_kept_starts(store, caller, message)
    number = _count(store, caller, message)
    lsn = (spec.run.origin_lsn if spec.run is not None else 0) or spec.accepted_lsn
    names = message.scope, message.service_name, message.key
    uuid = workflow_use_uuid(origin_of(caller, spec), lsn, number, *names)
    child = make_invocation_id(partition_key_of(call.child), uuid)
    return replace(start, call=replace(call, child=child))


def _count_kept_starts(store: PartitionStore, caller: InvocationId, start: _Call) -> None:
    """Adds the workflow starts in a rerun's retained journal to the counters.

    This keeps their ids from being reused. It covers calls to the same service and handler as
    ``start``, and scans the journal only once per service.
    """
    marker = _suffix(start.service_name)
    if store.notifications.get(caller, marker) is not None:
        return
    store.notifications.put(caller, marker, 0)
    for _, entry in store.journal.scan(caller):
        if entry.type in (T.CALL_COMMAND, T.ONE_WAY_CALL_COMMAND):
            kept = _parse(entry.type, entry.payload)
            is_start = (
                kept.service_name == start.service_name and kept.handler_name == start.handler_name
            )
            if is_start and not kept.HasField("idempotency_key"):
                _count(store, caller, kept)


def _count(store: PartitionStore, caller: InvocationId, start: _Call) -> int:
    suffix = _suffix(start.service_name, start.scope, start.key)
    number = (store.notifications.get(caller, suffix) or 0) + 1
    store.notifications.put(caller, suffix, number)
    return number


def _suffix(*names: str) -> bytes:
    return start_count_suffix(hashlib.sha256("\0".join(names).encode()).digest())


def _parse(type_code: int, payload: bytes) -> _Call:
    kind = pb.CallCommandMessage if type_code == T.CALL_COMMAND else pb.OneWayCallCommandMessage
    return kind.FromString(payload)
