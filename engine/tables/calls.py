"""Records of the calls to an invocation, which are retained for as long as the invocation is.

| table | key | row |
| --- | --- | --- |
| ``calls`` | id, ``SUMMARY`` | ``CallSummary`` of a unique, debounced or batched invocation |
| | id, ``CALLER``, call ID or input number | ``HandlerCall`` |
| | id, ``REPEATED``, call ID | ``Mark``: a rerun of this workflow makes the call again |
| | id, ``SIGNAL``, digest of an idempotency key | ``Mark``: the signal has been delivered |
| | ID derived from an idempotency key, ``CLAIM`` | ``KeyClaim``, which has no invocation |

Only an invocation with ``has_attachers``, or with more than one run, can have rows.
"""

import msgspec

from perdure.core.ids import InvocationId

SUMMARY = b"a"
CALLER = b"c"
CLAIM = b"k"
REPEATED = b"r"
SIGNAL = b"s"


class CallSummary(msgspec.Struct, frozen=True, array_like=True, tag=0, gc=False):
    """Describes an invocation that several calls can share. Stored since apply version 7.

    Attributes:
        accepted_lsn: The LSN of the first run, which distinguishes invocations with the same ID.
        has_other_calls: Whether some calls have no ``HandlerCall`` row. Retrying the calling
            handlers wouldn't repeat those calls.
        is_replacing: Whether the first call had a unique key with the ``replace`` policy.
        superseded: The previous invocation with the same unique key, if it used ``replace``.
    """

    accepted_lsn: int
    has_other_calls: bool = False
    is_replacing: bool = False
    superseded: InvocationId | None = None


class HandlerCall(msgspec.Struct, frozen=True, array_like=True, tag=1, gc=False):
    """Records a handler's call to a unique, debounced or batched invocation.

    A call is recorded only if retrying the calling handler would repeat it.

    Attributes:
        id: The call's ID in the caller's journal.
        caller_lsn: The ``accepted_lsn`` of the calling run, or 0 if it is unknown.
        span: The byte range that the call's input occupies in the input of a batch.
    """

    id: InvocationId
    caller: InvocationId
    caller_lsn: int
    span: tuple[int, int] | None = None


class Mark(msgspec.Struct, frozen=True, array_like=True, tag=2, gc=False):
    """An empty row whose presence serves as a flag, such as "this signal has been delivered"."""


class KeyClaim(msgspec.Struct, frozen=True, array_like=True, tag=3, gc=False):
    """Records which call was the first to use an idempotency key.

    This is needed only for calls that also have a unique key, which determines their partition.
    Without this row, two calls with the same idempotency key could both run, in different
    partitions (see ``invocations/key_claims.py``).
    """

    call: InvocationId
    claimed_at_ms: int
    check_interval_ms: int
    check_at_ms: int


CallRow = CallSummary | HandlerCall | Mark | KeyClaim
