"""Unique keys, which allow at most one running invocation per key.

| table | key | row |
| --- | --- | --- |
| ``unique`` | digest of the handler and the key | ``KeyHolder``, while the key has a holder |
"""

from enum import IntEnum

import msgspec

from perdure.core.ids import InvocationId


class OnConflict(IntEnum):
    """The policy for a call whose unique key is already held by another invocation."""

    JOIN = 1
    REPLACE = 2


class KeyHolder(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The invocation that holds a unique key, and the ``successor`` that is waiting for it, if any.

    The successor waits in the ``Scheduled`` status. Its start timer isn't set until it gets the
    key.
    """

    invocation: InvocationId
    successor: InvocationId | None = None
