"""Preserves unknown fields when a register is updated, for forward compatibility.

During a rolling upgrade, an older node may update a register that a newer one wrote. It decodes
only the fields that it knows, so the other fields have to be copied into the new value.
"""

from typing import Any, TypeVar

import msgspec

T = TypeVar("T")


def encode_change(stored: bytes | None, before: T | None, after: T) -> bytes:
    """Encodes a register's new value ``after``, keeping fields that this release doesn't know.

    ``stored`` is the register's current MessagePack value, and ``before`` must be its decoded form.
    Unknown fields are preserved in map-encoded structs, and at the end of the outermost struct if
    it is array-encoded.
    """
    changed = msgspec.msgpack.encode(after)
    if stored is None:
        return changed
    known = msgspec.msgpack.encode(before)
    if known == stored:
        return changed
    decode = msgspec.msgpack.decode
    return msgspec.msgpack.encode(_merge(decode(stored), decode(known), decode(changed)))


def _merge(before: Any, known: Any, changed: Any) -> Any:
    """Returns ``changed`` plus the fields that are in ``before`` but not in ``known``."""
    if known == changed:
        return before
    match before, known, changed:
        case dict(), dict(), dict():
            merged = {
                key: _merge(before[key], known[key], value)
                if key in before and key in known
                else value
                for key, value in changed.items()
            }
            later = {key: value for key, value in before.items() if key not in known}
            return {**later, **merged}
        case list(), list(), list() if len(before) > len(known) == len(changed):
            return changed + before[len(known) :]
        case _:
            return changed
