"""Finds out which of a handler's previous definitions an invocation runs on."""

from google.protobuf.unknown_fields import UnknownFieldSet

from perdure.core.ids import InvocationId
from perdure.core.limits import INSPECTION_BYTES_PER_ITERATION
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.definition_stamps import STAMP_FIELD, decode_stamp
from perdure.proto.frames import is_command
from perdure.proto.journal_commands import decode_entry

_ENTRY_OVERHEAD_BYTES = 256


def find_definition(store: PartitionStore, target: InvocationId, journal_length: int) -> str:
    """Returns the previous definition that issued an invocation's last command, or "".

    The search is bounded, so it gives up if a great many results follow that command.
    """
    budget = INSPECTION_BYTES_PER_ITERATION
    for index in range(journal_length - 1, 0, -1):
        entry = store.journal.get(target, index_suffix(index))
        if entry is None or budget < 0:
            break
        if is_command(entry.type):
            return _read_definition(entry.type, entry.payload)
        budget -= len(entry.payload) + _ENTRY_OVERHEAD_BYTES
    return ""


def _read_definition(type_code: int, payload: bytes) -> str:
    if (message := decode_entry(type_code, payload)) is None:
        return ""
    fields = UnknownFieldSet(message)
    for field in (fields[at] for at in range(len(fields))):
        if field.field_number == STAMP_FIELD and isinstance(field.data, bytes):
            return decode_stamp(field.data).definition
    return ""
