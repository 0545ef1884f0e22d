"""Chooses a partition when a handler calls an unkeyed service, which can run in any of them.

Using the caller's partition is cheapest, because neither the call nor its result has to be sent as
a message and written to a second log. Calls therefore stay in the caller's partition until it
becomes crowded, and then spread across all partitions, nodes and engine processes.
"""

from collections.abc import Callable

from perdure.core.hashing import SERVICE_BUCKETS, service_bucket_partition_key
from perdure.core.ids import PartitionId, partition_of

_CROWD_SHARE = 4  # A partition is crowded once this fraction (1/n) of its slots is in use.


class ChildPlacement:
    """Chooses a partition for each keyless call made by a handler running in ``partition``.

    ``load`` returns two counts for ``partition``: the invocations that are running or queued now,
    and the total started so far.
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
        self._placed = 0  # calls placed here since an invocation last started
        self._keys = dict[str, tuple[int, ...]]()

    def choose_partition_key(self, service: str, bucket: int) -> int:
        """Returns the partition key for a new call, preferring the calling handler's partition.

        ``bucket`` is one of the service's buckets, picked at random. It is used unchanged if this
        partition is crowded or owns none of those buckets.
        """
        running, begun = self._load()
        # Calls show up in the load only once they start, so count them separately until then.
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
