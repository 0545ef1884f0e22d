"""Await trees, which describe what a suspended invocation is waiting for.

The leaves are completions and signals. Inner nodes combine them, as in "all of" or "any of".
"""

from enum import IntEnum

import msgspec


class Combinator(IntEnum):
    """The rule by which a ``Future`` waits for its children. Values match protocol version 7."""

    UNKNOWN = 0
    FIRST_COMPLETED = 1
    ALL_COMPLETED = 2
    FIRST_SUCCEEDED_OR_ALL_FAILED = 3
    ALL_SUCCEEDED_OR_FIRST_FAILED = 4


class Future(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A node in an await tree. Leaves are completion ids, signal indices and signal names."""

    combinator: int
    completions: tuple[int, ...] = ()
    signals: tuple[int, ...] = ()
    names: tuple[str, ...] = ()
    nested: tuple["Future", ...] = ()
