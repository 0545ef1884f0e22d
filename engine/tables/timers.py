"""The tables for retention timers, the outbox and counters.

| table | key | row |
| --- | --- | --- |
| ``expiries`` | time, kind, id, number | ``accepted_lsn`` of the invocation |
| ``outbox`` | target partition, sequence | ``Outgoing`` |
| ``sequences`` | counter | last sequence number, or an LSN |

Retention timers have a separate table so that they never delay the timers in ``timer_table.py``.
"""

from enum import IntEnum

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.keys import timer_key


class TimerKind(IntEnum):
    """What a timer does when it fires."""

    # The timer's number is the completion id of the sleep.
    SLEEP = 0
    START = 1
    EXPIRE_COMPLETION = 2
    EXPIRE_JOURNAL = 3
    RETRY = 4
    # The timer has no invocation. The pools to wake are listed in ``pool_times``.
    POOLS_DUE = 5
    # Renewal continues after the timer's invocation. The row is the last ticket number to renew.
    RENEW_TICKETS = 6
    FORGET_CALL = 8
    DEADLINE = 9

    @property
    def is_expiry(self) -> bool:
        """True for retention timers, which are stored in ``expiries``."""
        return self in (
            TimerKind.EXPIRE_COMPLETION,
            TimerKind.EXPIRE_JOURNAL,
            TimerKind.FORGET_CALL,
        )


_EXPIRIES = frozenset(int(kind) for kind in TimerKind if kind.is_expiry)


def is_expiry(key: bytes) -> bool:
    """Returns whether a ``timer_key`` belongs to a retention timer."""
    return key[8] in _EXPIRIES


def deadline_key(deadline_ms: int, invocation: InvocationId) -> bytes:
    """Returns the key of a deadline in the shared queue. See ``TimerTable.deadline_key``."""
    return timer_key(deadline_ms, TimerKind.DEADLINE, invocation, 0)


class Outgoing(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An outbox message: an encoded command and its destination partition key."""

    partition_key: int
    payload: bytes


def outbox_counter(target_partition: int) -> bytes:
    """Returns the counter key for the last sequence number sent to a partition."""
    return b"out" + target_partition.to_bytes(4)


def inbound_counter(source_partition: int) -> bytes:
    """Returns the counter key for the last sequence number applied from a partition."""
    return b"in" + source_partition.to_bytes(4)


POOL_TICKET_COUNTER = b"ticket"
"""The key that stores the last ticket number for shared pools."""
POOLS_TO_SCAN = b"pools"
"""The key that stores the LSN at which a pending scan of all pools was requested."""
UNINDEXED_OUTCOMES = b"outcomes"
"""The key that stores the creation time up to which ``outcomes`` may be incomplete."""
SHARED_TIMERS_UNTIL = b"timers"
"""The key that stores the LSN before which runs use the shared timer queue, if any do."""
RESULT_REQUESTS = b"ask"


def result_request_key(partition: int) -> bytes:
    """Returns the key that marks unresolved data loss involving a partition.

    Its value is the LSN at which it became necessary to request that partition's results again.
    """
    return RESULT_REQUESTS + partition.to_bytes(4)
