"""Timers, retention, and messages to other partitions.

| table | key | row |
| --- | --- | --- |
| ``expiries`` | time, kind, id, number | ``accepted_lsn`` of the invocation |
| ``outbox`` | target partition, sequence | ``Outgoing`` |
| ``sequences`` | counter | last sequence number, or an LSN |

Retention has its own table, ``expiries``, so that other timers never wait for it. Those are in
``timer_table.py``.
"""

from enum import IntEnum

import msgspec

from perdure.core.ids import InvocationId
from perdure.engine.tables.keys import timer_key


class TimerKind(IntEnum):
    """Action of a timer. ``number`` is the completion id of a sleep, else 0.

    ``POOLS_DUE`` has no invocation: ``pool_times`` has the pools. ``RENEW_TICKETS`` continues after
    an invocation, with the last ticket that matters as its row.
    """

    SLEEP = 0
    START = 1
    EXPIRE_COMPLETION = 2
    EXPIRE_JOURNAL = 3
    RETRY = 4
    POOLS_DUE = 5
    RENEW_TICKETS = 6
    FORGET_CALL = 8
    DEADLINE = 9

    @property
    def is_expiry(self) -> bool:
        """True if the timer ends a retention. Such timers are in ``expiries``."""
        return self in (
            TimerKind.EXPIRE_COMPLETION,
            TimerKind.EXPIRE_JOURNAL,
            TimerKind.FORGET_CALL,
        )


_EXPIRIES = frozenset(int(kind) for kind in TimerKind if kind.is_expiry)


def is_expiry(key: bytes) -> bool:
    """Returns whether a timer ends a retention, by its key (``timer_key``)."""
    return key[8] in _EXPIRIES


def deadline_key(deadline_ms: int, invocation: InvocationId) -> bytes:
    """Returns the key of a deadline in the shared queue. See ``TimerTable.deadline_key``."""
    return timer_key(deadline_ms, TimerKind.DEADLINE, invocation, 0)


class Outgoing(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An encoded command for another partition, and the partition key that it is for."""

    partition_key: int
    payload: bytes


def outbox_counter(target_partition: int) -> bytes:
    """Returns the key of the last sequence number that was sent to a partition."""
    return b"out" + target_partition.to_bytes(4)


def inbound_counter(source_partition: int) -> bytes:
    """Returns the key of the last sequence number that was applied from a partition."""
    return b"in" + source_partition.to_bytes(4)


POOL_TICKET_COUNTER = b"ticket"
"""Key of the last number of a ticket for shared pools."""
POOLS_TO_SCAN = b"pools"
"""Key of the LSN since which all pools must be looked at, if they must."""
UNINDEXED_OUTCOMES = b"outcomes"
"""Key of the latest creation time of an invocation that may be missing from ``outcomes``."""
SHARED_TIMERS_UNTIL = b"timers"
"""Key of the LSN before which runs keep their timers in the shared queue, if any do."""
RESULT_REQUESTS = b"ask"


def result_request_key(partition: int) -> bytes:
    """Returns the key of a loss of records in a partition that is not yet resolved.

    Its value is the LSN since which results of calls to that partition must be requested again.
    """
    return RESULT_REQUESTS + partition.to_bytes(4)
