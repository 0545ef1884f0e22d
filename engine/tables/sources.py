"""Progress of subscriptions, and the records that could not become invocations.

| table | key | row |
| --- | --- | --- |
| ``sources`` | subscription, part | ``SourcePartition`` |
| ``parked`` | subscription and part, number | ``ParkedRecord`` |

A part is what one reader reads in order, such as a partition of a Kafka topic. Its rows are in the
partition that ``partition_key_of_source`` names, whose leader reads it.
"""

import msgspec

from perdure.core.hashing import hash_parts
from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId, make_invocation_id


class SourcePartition(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A part, and the progress of its reader.

    - ``position``: the next record, in the words of its source. It changes only in the record that
      sends the invocations of what lies before it (F-4).
    - ``record_count``: records that became invocations.
    - ``parked_count`` and ``parked_last``: rows in ``parked``, and the number of the latest one.
    - ``seek_version``: of the last ``Subscription.seek`` that was carried out.
    - ``stop_version`` and ``stop_reason``: reading has stopped until the subscription gets another
      version, because an operator has to decide something.
    - ``open_count``: samples that have not ended. ``era`` grows when they are recounted.
    """

    position: bytes
    changed_at_ms: int
    record_count: int = 0
    parked_count: int = 0
    parked_last: int = 0
    seek_version: int = 0
    stop_version: int = 0
    stop_reason: str = ""
    open_count: int = 0
    era: int = 0


class ParkedRecord(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A record that can't be an invocation, and why.

    ``id``: as its source names it. ``value`` is None for a deleted key, and if it ``is_cut``: then
    it is too large to be stored.
    """

    id: str
    reason: str
    parked_at_ms: int
    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, str], ...] = ()
    is_cut: bool = False


def source_partition_key(subscription: str, source_partition: str) -> bytes:
    """Returns the key of a part, which is also the group of its parked records."""
    return f"{subscription}\0{source_partition}\0".encode()


def subscription_prefix(subscription: str) -> bytes:
    """Returns the beginning of the keys of a subscription's parts."""
    return f"{subscription}\0".encode()


def split_source_partition_key(key: bytes) -> tuple[str, str]:
    """Returns subscription and part."""
    subscription, source_partition, _ = key.decode().split("\0")
    return subscription, source_partition


def parked_suffix(number: int) -> bytes:
    """Returns the suffix of a parked record. They sort by number."""
    return number.to_bytes(8)


def partition_key_of_source(subscription: str, source_partition: str) -> int:
    """Returns the partition key of a part."""
    return hash_parts(subscription, source_partition)


def source_partition_address(subscription: str, source_partition: str) -> InvocationId:
    """Returns the address for the ends of a part's samples.

    Like an invocation id, it begins with a partition key. It is longer, and ends in the part's key.
    """
    home = make_invocation_id(partition_key_of_source(subscription, source_partition), 0)
    return InvocationId(home + source_partition_key(subscription, source_partition))


def split_source_partition_address(address: InvocationId) -> bytes:
    """Returns the key of the part with this address."""
    return address[INVOCATION_ID_BYTES:]
