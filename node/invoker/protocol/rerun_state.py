"""Tells the SDK which of the state values that an object's rerun replays are out of date.

Other calls may have run between the original and the rerun. The rerun holds the object's lock, so
a comparison at the start of an attempt stays valid.
"""

from collections.abc import Iterator
from typing import Any

from perdure.core.ids import InvocationId
from perdure.core.limits import FRAME_BYTES_MAX
from perdure.engine.objects import get_state
from perdure.engine.tables.invocations import SourceKind, Spec, first_run_of, object_of
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import is_command
from perdure.proto.journal_commands import decode_entry

_Values = dict[bytes, bytes | None]
_START_BYTES_MAX = FRAME_BYTES_MAX // 2


def add_changed_state(
    start: pb.StartMessage, store: PartitionStore, id: InvocationId, spec: Spec
) -> None:
    """Lists the replayed keys that others have changed, and adds the current values that fit."""
    if not _last_inherited(spec):
        return
    replayed, latest = _read_values(store, id, _last_inherited(spec))[0], _Values()
    for run_id, run in ((id, spec), *_earlier_runs(store, spec)):
        for key, value in _read_values(store, run_id, _last_foreign(run))[1].items():
            latest.setdefault(key, value)
    sent = {*start.absent_state_keys, *(entry.key for entry in start.state_map)}
    group, size = object_of(spec), start.ByteSize()
    for key, value in replayed.items():
        current = get_state(store, group, key)
        is_changed = current != latest.get(key, value)
        if current != value and key not in sent:
            size += len(key) + len(current or b"")
            if size > _START_BYTES_MAX:
                is_changed = True  # The SDK has only the replayed value.
            elif current is None:
                start.absent_state_keys.append(key)
            else:
                start.state_map.add(key=key, value=current)
        if is_changed:
            start.changed_state_keys.append(key)


def has_stale_reads(store: PartitionStore, id: InvocationId, spec: Spec, is_claimed: bool) -> bool:
    """Returns whether a value that a completed run has used has changed, or may be changing.

    ``is_claimed`` is true if another call is about to lock the object.
    """
    inherited, own = _read_values(store, id, _last_inherited(spec))
    group, values = object_of(spec), inherited | own
    is_busy = is_claimed or store.locks.get(group) is not None
    return any(is_busy or get_state(store, group, key) != value for key, value in values.items())


def _last_inherited(spec: Spec) -> int:
    """Returns the number of the last command from before the object was last unlocked, or 0."""
    parts = spec.run.retained if spec.run is not None else ()
    return max((part.last_command for part in parts if part.invocation), default=0)


def _last_foreign(spec: Spec) -> int:
    """Returns the number of the last command that was retained from another invocation, or 0."""
    return min(_last_inherited(spec), first_run_of(spec).kept_commands)


def _earlier_runs(store: PartitionStore, spec: Spec) -> Iterator[tuple[InvocationId, Spec]]:
    """Yields the invocations that a rerun continues, newest first, while they are retained."""
    while _last_foreign(spec) and spec.source.kind == SourceKind.RESTART:
        id = spec.source.invocation
        row = store.invocations.get(id) if id is not None else None
        # An idempotency key can give the id of an expired invocation to a later call.
        if id is None or row is None or row.spec.accepted_lsn >= spec.accepted_lsn:
            return
        spec = row.spec
        yield id, spec


def _read_values(store: PartitionStore, id: InvocationId, cut: int) -> tuple[_Values, _Values]:
    """Returns the last value read or written for each key, up to command ``cut`` and after it."""
    inherited: _Values = {}
    own: _Values = {}
    fetches: dict[int, bytes] = {}
    number = -1
    message: Any
    for _, entry in store.journal.scan(id):
        number += is_command(entry.type)
        values = inherited if number <= cut else own
        if entry.type == T.GET_LAZY_STATE_COMMAND:
            message = decode_entry(entry.type, entry.payload)
            fetches[message.result_completion_id] = message.key
        elif entry.type == T.GET_LAZY_STATE_COMPLETION:
            message = pb.NotificationMessage.FromString(entry.payload)
            values[fetches.pop(message.completion_id)] = _value_of(message)
        elif entry.type in (T.GET_EAGER_STATE_COMMAND, T.SET_STATE_COMMAND, T.CLEAR_STATE_COMMAND):
            message = decode_entry(entry.type, entry.payload)
            is_cleared = entry.type == T.CLEAR_STATE_COMMAND
            values[message.key] = None if is_cleared else _value_of(message)
        elif entry.type == T.CLEAR_ALL_STATE_COMMAND:
            values.update(dict.fromkeys((*inherited, *own)))
    return inherited, own


def _value_of(message: Any) -> bytes | None:
    return message.value.content if message.HasField("value") else None
