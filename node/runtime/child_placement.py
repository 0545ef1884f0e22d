"""Chooses the partition of calls between handlers that any partition may run. Pure.

These are the calls of services without keys. In the caller's partition, such a call needs no
message: it begins with a record of its caller, and its result is part of the record that ends it.
Elsewhere, both also pass through another log. So calls run beside their caller, until many
invocations run there. Further ones spread over all partitions, and so over all nodes and processes.
"""

from collections.abc import Callable

from perdure.core.hashing import SERVICE_BUCKETS, service_bucket_partition_key
from perdure.core.ids import PartitionId, partition_of

_CROWD_SHARE = 4  # the partition has a crowd when one in so many of its slots is in use


class ChildPlacement:
    """The rule of one partition.

    ``load`` returns how many of its invocations run or wait for a slot, and how many have begun.
    """

    def __init__(
        self,
        partition: PartitionId,
        partition_count: int,
        slots: int,
        load: Callable[[], tuple[int, int]],
    ) -> None:
        self._partition = partition
        self._count = partition_count
        self._crowd = slots // _CROWD_SHARE
        self._load = load
        self._begun = 0
        self._placed = 0  # since an invocation has begun here
        self._keys = dict[str, tuple[int, ...]]()

    def choose_partition_key(self, service: str, bucket: int) -> int:
        """Returns the partition key of a call. ``bucket``: a random one of the service."""
        running, begun = self._load()
        if begun != self._begun:
            self._begun, self._placed = begun, 0
        keys = self._own_keys(service) if running + self._placed <= self._crowd else ()
        if not keys:
            return service_bucket_partition_key(service, bucket)
        self._placed += 1
        return keys[bucket % len(keys)]

    def _own_keys(self, service: str) -> tuple[int, ...]:
        """Returns the partition keys of the service's buckets in this partition."""
        own_keys = self._keys.get(service)
        if own_keys is None:
            keys = (service_bucket_partition_key(service, n) for n in range(SERVICE_BUCKETS))
            own_keys = tuple(
                key for key in keys if partition_of(key, self._count) == self._partition
            )
            self._keys[service] = own_keys
        return own_keys
