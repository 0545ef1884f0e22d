"""The tables for subscriptions' read positions and parked records.

| table | key | row |
| --- | --- | --- |
| ``sources`` | subscription, part | ``SourcePartition`` |
| ``parked`` | subscription and part, number | ``ParkedRecord`` |

A *part*, or *source partition*, is an ordered sequence of records, such as a Kafka partition. Each
part is assigned to a perdure partition (see ``partition_key_of_source``). Only the leader of that
perdure partition reads the part.

A subscription to a whole outbox table limits each handler's backlog separately. It counts their
calls in extra rows of ``sources``, which have no position (see ``handler_part``).
"""

import msgspec

from perdure.core.hashing import hash_parts
from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId, make_invocation_id


class SourcePartition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A subscription's read progress in one source partition."""

    # The position of the next record, in the source's own format. It advances atomically with the
    # calls for the preceding records (F-4).
    position: bytes
    changed_at_ms: int
    # The number of records that became invocations.
    record_count: int = 0
    # The number of rows in ``parked``.
    parked_count: int = 0
    # The sequence number of the latest parked record.
    parked_last: int = 0
    # The version of the last ``Subscription.seek`` that was performed.
    seek_version: int = 0
    # While the subscription has this version, reading is stopped and needs an operator.
    stop_version: int = 0
    stop_reason: str = ""
    # The number of sampled invocations that haven't finished.
    open_count: int = 0
    # Incremented whenever ``open_count`` is reset.
    era: int = 0


class ParkedRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A source record that couldn't be converted to a call."""

    # The record's id in its source.
    id: str
    reason: str
    parked_at_ms: int
    key: bytes | None
    # None for a tombstone, or if ``is_cut`` is set.
    value: bytes | None
    headers: tuple[tuple[str, str], ...] = ()
    # True if the value was too large to store.
    is_cut: bool = False


def source_partition_key(subscription: str, source_partition: str) -> bytes:
    """Returns a source partition's key in the ``sources`` table.

    The ``parked`` table uses this key as a prefix.
    """
    return f"{subscription}\0{source_partition}\0".encode()


def subscription_prefix(subscription: str) -> bytes:
    """Returns the key prefix shared by a subscription's source partitions."""
    return f"{subscription}\0".encode()


def split_source_partition_key(key: bytes) -> tuple[str, str]:
    """Splits a key from the ``sources`` table into ``(subscription, source partition)``."""
    subscription, source_partition, _ = key.decode().split("\0")
    return subscription, source_partition


def handler_part(source_partition: str, handler: str) -> str:
    """Returns the name under which a source partition counts its calls to ``Service/handler``."""
    return f"{source_partition}/{hash_parts(handler):x}"  # hashed, because keys must be short


def parent_part(name: str) -> str:
    """Returns the source partition of a ``handler_part``. Other names are returned unchanged."""
    return name.partition("/")[0]


def is_handler_key(key: bytes) -> bool:
    """Returns whether a key of the ``sources`` table belongs to a ``handler_part``."""
    return b"/" in key


def parked_suffix(number: int) -> bytes:
    """Returns a parked record's key suffix, which sorts by number."""
    return number.to_bytes(8)


def partition_key_of_source(subscription: str, source_partition: str) -> int:
    """Returns the hash that assigns a source partition to one of the cluster's partitions."""
    return hash_parts(subscription, parent_part(source_partition))


def source_partition_address(subscription: str, source_partition: str) -> InvocationId:
    """Returns the address at which a source partition learns that an invocation has ended.

    A sample of its invocations report there, to provide backpressure (see ``engine/sources.py``).
    The address is a placeholder invocation ID for routing, followed by the source partition's table
    key.
    """
    home = make_invocation_id(partition_key_of_source(subscription, source_partition), 0)
    return InvocationId(home + source_partition_key(subscription, source_partition))


def split_source_partition_address(address: InvocationId) -> bytes:
    """Extracts a source partition's table key from its address."""
    return address[INVOCATION_ID_BYTES:]
