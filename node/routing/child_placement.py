"""Chooses partitions for calls from handlers to unkeyed services.

Such a call can run in any partition. The caller's partition is cheapest, because neither the call
nor its result has to be sent to a second log. Calls therefore stay there until about a quarter of
the slots are in use. Further calls are spread across all partitions, nodes and engine processes.

A call with a derived ID can't be placed by load: see ``node/registry/child_identity.py``.
"""

from array import array
from collections.abc import Callable, Sequence

from perdure.core.hashing import SERVICE_BUCKETS, service_bucket_partition_key
from perdure.core.ids import PartitionId, partition_of

_CROWD_SHARE = 4  # A partition is crowded once this fraction (1/n) of its slots is in use.


class ChildPlacement:
    """Decides where to run the unkeyed calls that originate in ``partition``.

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
        self._keys = dict[str, Sequence[int]]()

    def choose_partition_key(self, service: str, bucket: int) -> int:
        """Returns the partition key for a new call, preferring the caller's partition.

        Each service has a fixed set of partition keys, called buckets. ``bucket`` is a random
        number that selects one. The choice is limited to this partition's buckets, unless the
        partition is too busy or owns none.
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

    def choose_local_key(self, service: str, bucket: int) -> int:
        """Like ``choose_partition_key``, but ignores the load, so that the result is repeatable."""
        keys = self._own_keys(service)
        return keys[bucket % len(keys)] if keys else service_bucket_partition_key(service, bucket)

    def _own_keys(self, service: str) -> Sequence[int]:
        """Returns the partition keys that route calls for ``service`` to this partition."""
        own_keys = self._keys.get(service)
        if own_keys is None:
            keys = (service_bucket_partition_key(service, n) for n in range(SERVICE_BUCKETS))
            # An array takes a fifth of the memory of a tuple of such large integers.
            own_keys = array(
                "Q", (key for key in keys if partition_of(key, self._count) == self._partition)
            )
            self._keys[service] = own_keys
        return own_keys
