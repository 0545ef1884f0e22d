"""Await trees, which describe what a suspended invocation is waiting for.

The leaves are completions and signals. Inner nodes combine them, as in "all of" or "any of".
"""

from enum import IntEnum

import msgspec


class Combinator(IntEnum):
    """The condition under which a ``Future`` is complete, such as "all children have completed".

    The values match those in version 7 of the service protocol.
    """

    UNKNOWN = 0
    FIRST_COMPLETED = 1
    ALL_COMPLETED = 2
    FIRST_SUCCEEDED_OR_ALL_FAILED = 3
    ALL_SUCCEEDED_OR_FIRST_FAILED = 4


class Future(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A set of results that a suspended invocation is waiting for.

    The members can be completions, numbered signals, named signals and nested futures.
    ``combinator`` determines when the set as a whole is complete.
    """

    combinator: int
    completions: tuple[int, ...] = ()
    signals: tuple[int, ...] = ()
    names: tuple[str, ...] = ()
    nested: tuple["Future", ...] = ()
