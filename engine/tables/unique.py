"""Unique keys, which allow at most one running invocation per key.

| table | key | row |
| --- | --- | --- |
| ``unique`` | digest of the handler and the key | ``KeyHolder``, while the key has a holder |
| | debounced group whose runs may not overlap | the same |
"""

from enum import IntEnum

import msgspec

from perdure.core.ids import InvocationId


class OnConflict(IntEnum):
    """The policy for a call whose unique key is already held by another invocation."""

    JOIN = 1
    REPLACE = 2


class KeyHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Records which invocation holds a unique key, and which is next in line.

    The successor, if any, waits in the ``Scheduled`` status. Its start timer is set only when the
    key is handed over.
    """

    invocation: InvocationId
    successor: InvocationId | None = None
