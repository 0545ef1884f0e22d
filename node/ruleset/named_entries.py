"""Helpers for editing hooks and webhooks, which are stored by name in the cluster rules."""

import re
from collections.abc import Mapping
from typing import TypeVar

from msgspec.structs import replace

from perdure.core.errors import NotFound, Unprocessable
from perdure.engine.tables.ruleset import Hook, Webhook

E = TypeVar("E", Hook, Webhook)

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,62}", re.ASCII)


def check_name(name: str) -> None:
    """Checks that a hook or webhook name is safe to use in a URL path.

    Raises:
        Unprocessable: The name is empty, is too long or contains invalid characters.
    """
    if not _NAME.fullmatch(name):
        raise Unprocessable(
            f"{name!r} is not a valid name: use up to 63 characters from A-Z a-z 0-9 _ . -"
        )


def with_entry(entries: Mapping[str, E], name: str, entry: E, count_max: int) -> dict[str, E]:
    """Returns a copy of ``entries`` with the named hook or webhook added or replaced.

    If only the modification time differs, the existing entry is kept, so repeating a request
    changes nothing.

    Raises:
        Unprocessable: The name is new, and there are already ``count_max`` entries.
    """
    known = entries.get(name)
    if known is None and len(entries) >= count_max:
        raise Unprocessable(f"the limit of {count_max} entries has been reached: remove one")
    if known is not None and replace(entry, modified_at_ms=known.modified_at_ms) == known:
        return dict(entries)
    return {**entries, name: entry}


def without_entry(entries: Mapping[str, E], name: str, what: str) -> dict[str, E]:
    """Returns a copy without the named entry, or raises ``NotFound``."""
    find_entry(entries, name, what)
    return {each: entry for each, entry in entries.items() if each != name}


def find_entry(entries: Mapping[str, E], name: str, what: str) -> E:
    """Returns the named entry, or raises ``NotFound``.

    ``what`` names the kind of entry in the error message.
    """
    entry = entries.get(name)
    if entry is None:
        raise NotFound(f"there is no {what} {name!r}")
    return entry
