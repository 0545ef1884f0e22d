"""Keeps fields of a later release when this one changes a register.

While nodes of two releases run side by side, the older one also changes registers that the later
one has written. It decodes only the fields that it knows. This adds the others to the new value.
"""

from typing import Any, TypeVar

import msgspec

T = TypeVar("T")


def encode_change(stored: bytes | None, before: T | None, after: T) -> bytes:
    """Encodes the new value of a register.

    ``stored`` is the present value, and ``before`` the same decoded, from which ``after`` was made.
    Later fields are kept in structs that are maps, and at the end of the outermost struct if that
    is an array.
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
    """Adds to ``changed`` what ``before`` has in addition to ``known``."""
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
