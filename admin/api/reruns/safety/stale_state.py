"""Refuses a rerun that is known to overwrite an object's newer state.

A rerun replays the values that the original run read. If the original went on to write one of them,
the rerun would do the same, and lose whatever other calls have stored in the meantime. The SDK
pauses a rerun at any such write, but refusing it here means that none of its steps run.
"""

from collections.abc import Sequence
from typing import Any

from perdure.core.errors import Unprocessable
from perdure.engine.objects import get_state
from perdure.engine.tables.invocations import Completed, HandlerKind, Invocation, object_of
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import is_command
from perdure.proto.journal_commands import decode_entry

_READS = (T.GET_EAGER_STATE_COMMAND, T.GET_LAZY_STATE_COMMAND)
_WRITES = (T.SET_STATE_COMMAND, T.CLEAR_STATE_COMMAND)
# The server appends these along with their commands, so they don't show that the handler waited.
_IMMEDIATE = (T.CALL_INVOCATION_ID_COMPLETION, T.GET_LAZY_STATE_COMPLETION)


def check_state(store: PartitionStore, row: Invocation, journal: Sequence[Entry], cut: int) -> None:
    """Raises ``Unprocessable`` if a rerun from ``cut`` would repeat a write over a newer value."""
    if not isinstance(row, Completed) or row.spec.target.kind != HandlerKind.EXCLUSIVE:
        return
    group = object_of(row.spec)
    is_busy = store.locks.get(group) is not None
    for key, value in _dependent_writes(journal, cut).items():
        if is_busy or get_state(store, group, key) != value:
            raise Unprocessable(
                "the handler read a state field before this step and wrote it afterwards. That "
                "field has changed since, or a call in progress may change it, so the rerun could "
                "overwrite a newer value: rerun from the start, or from a step after the write"
            )


def _dependent_writes(journal: Sequence[Entry], cut: int) -> dict[bytes, bytes | None]:
    """Returns the final value of each key that was read before ``cut`` and written after it.

    Writes before the handler's next wait are ignored: they may be earlier in-place changes, which
    the SDK doesn't store again.
    """
    held: set[bytes] = set()
    written: dict[bytes, bytes | None] = {}
    has_waited = False
    for index, entry in enumerate(journal):
        if not is_command(entry.type):
            has_waited |= index > cut and entry.type not in _IMMEDIATE
        elif entry.type == T.CLEAR_ALL_STATE_COMMAND and index >= cut:
            written = dict.fromkeys((*held, *written))
        elif entry.type in _READS + _WRITES:
            message: Any = decode_entry(entry.type, entry.payload)
            if entry.type in _WRITES:
                if message.key in written or (has_waited and message.key in held):
                    is_set = entry.type == T.SET_STATE_COMMAND
                    written[message.key] = message.value.content if is_set else None
            elif index < cut:
                held.add(message.key)
            else:
                held.discard(message.key)
    return written
