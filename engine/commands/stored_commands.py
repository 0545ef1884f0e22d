"""Encodes commands that are stored in rows, such as messages in the outbox.

The encoding omits a command's new fields until the apply version is raised, because replicas must
store identical bytes even while they run different releases.
"""

import msgspec

from perdure.engine.commands.apply_version import APPLY_VERSION
from perdure.engine.commands.commands import (
    Attach,
    ClaimKey,
    Command,
    Invoke,
    LeaveInvocation,
    encode_command,
)
from perdure.engine.commands.erasure_commands import Erase
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import FlowControl, Source

# The last field that each struct had, up to and including an apply version.
_LAST_FIELDS: dict[type, dict[int, str]] = {
    Invoke: {
        5: "coalescing",
        6: "deadline_ms",
        7: "host",
        8: "seed",
        11: "has_child_blocks",
        13: "failure_retention_ms",
    },
    ClaimKey: {13: "is_lookup"},
    CoalescingOptions: {5: "takes_lists", 7: "on_conflict", 9: "is_compensation"},
    Source: {6: "request", 12: "is_cleanup"},
    FlowControl: {6: "pools"},
    LeaveInvocation: {6: "cancel_count"},
    Erase: {6: "object"},
    Attach: {10: "wait"},
}


def encode_stored_command(command: Command, apply_version: int) -> bytes:
    """Encodes a command, omitting any fields added after ``apply_version``."""
    if apply_version == APPLY_VERSION:
        return encode_command(command)
    return msgspec.msgpack.encode(_as_of(command, apply_version))


def _as_of(value: object, apply_version: int) -> object:
    if not isinstance(value, msgspec.Struct) or not value.__struct_config__.array_like:
        return value
    fields = msgspec.structs.astuple(value)
    for version, last in _LAST_FIELDS.get(type(value), {}).items():
        if apply_version <= version:
            fields = fields[: value.__struct_fields__.index(last) + 1]
            break
    tag = value.__struct_config__.tag
    items = [_as_of(field, apply_version) for field in fields]
    return items if tag is None else [tag, *items]
