"""Load-aware placement of client calls that have no key, and so can run in any partition.

Each service has a fixed number of buckets, and each bucket maps to a partition. Placing a call
means choosing its bucket.

A node prefers the partitions that it leads, which saves forwarding the call. Consecutive calls go
to the same partition so that they share log batches and flushes. While the node is busier than its
peers, a growing fraction of calls goes to a random partition instead. This spreads the load even if
clients all connect to one node, but avoids useless forwarding when all nodes are equally busy.

A call with an idempotency key is placed by that key alone. Clients that generate their keys are
advised which buckets to use, following the same policy. See ``proto/automatic_keys.py``.
"""

from array import array
from collections import deque
from collections.abc import Callable

from perdure.core.hashing import SERVICE_BUCKETS, service_bucket_partition_key
from perdure.core.ids import PartitionId, partition_of
from perdure.core.limits import CONCURRENT_INVOCATIONS_MAX
from perdure.proto.automatic_keys import encode_buckets

_BUSY_PERCENT = 70  # of one CPU core
_LESS_BUSY_PERCENT = 20  # how much busier than its peers the node must be to shed calls
_SMOOTHING = 4  # moving average length; roughly the measurements between two gossip reports
_REPORT_AGE_MAX = 5  # how many measurements a peer's report can lag behind
# The local fraction of calls is counted in sixteenths. It falls by ``_LESS`` after each busy
# measurement, and rises by ``_MORE`` otherwise.
_SHARES = 16
_LESS, _MORE = 4, 1
# A group of consecutive calls fills at most this fraction (1/n) of a partition's slots.
_SLOT_SHARE = 16

# A service's buckets, by partition. Lists of integers would add about 11 kB per service.
_Buckets = dict[PartitionId, "array[int]"]


class CallPlacement:
    """Chooses a partition for each keyless call that this node receives from a client.

    Args:
        leads: Returns whether this node leads a partition.
        slots: The number of invocations that a partition runs concurrently.
    """

    def __init__(
        self,
        partition_count: int,
        leads: Callable[[PartitionId], bool],
        slots: int = CONCURRENT_INVOCATIONS_MAX,
    ) -> None:
        self._count = partition_count
        self._leads = leads
        self._together = max(slots // _SLOT_SHARE, 1)
        self._left = 0  # calls remaining in the current group
        self._partition: PartitionId | None = None  # of the group; None if this node leads nothing
        self._draw = 0  # selects the group's bucket
        self._cursor = 0  # the partition at which the next search begins
        self._buckets: dict[str, _Buckets] = {}  # by service
        self._advice: dict[str, bytes] = {}  # by service, until the next measurement
        self._placed = _SHARES
        self._measured = 0.0, 0.0
        self._busy_percent = 0.0
        self._recent_percents = deque[float](maxlen=_REPORT_AGE_MAX + 1)

    @property
    def busy_percent(self) -> int:
        """The event loop's recent CPU usage, as a percentage of one core."""
        return round(self._busy_percent)

    def measure(self, at_s: float, cpu_s: float, others_percent: float = 0.0) -> None:
        """Updates the load estimate, and adjusts the fraction of calls that are placed locally.

        Args:
            at_s: The current time.
            cpu_s: The total CPU time that the event loop has used.
            others_percent: The mean ``busy_percent`` of the other nodes.
        """
        self._advice.clear()
        if self._partition is None:
            self._left = 0  # the node may lead a partition by now
        before_s, used_s = self._measured
        self._measured = at_s, cpu_s
        percent = 100 * (cpu_s - used_s) / max(at_s - before_s, 0.001)
        self._busy_percent += (percent - self._busy_percent) / _SMOOTHING
        # The peers' reports are smoothed and delayed. If they were compared with the current load,
        # a surge that reaches all nodes would make each one believe that it alone is busy.
        self._recent_percents.append(self._busy_percent)
        sustained_percent = min(percent, *self._recent_percents)
        if percent > _BUSY_PERCENT and sustained_percent > others_percent + _LESS_BUSY_PERCENT:
            self._placed = max(self._placed - _LESS, 0)
        else:
            self._placed = min(self._placed + _MORE, _SHARES)

    def choose_partition_key(self, service: str, bucket: int) -> int:
        """Returns the partition key for a new call, preferring partitions that this node leads.

        Pass a random bucket of the service as ``bucket``. The call goes to that bucket if this node
        leads no suitable partition, or is shifting the call elsewhere to reduce load.
        """
        if bucket % _SHARES < self._placed:
            buckets = self._buckets.get(service) or self._list_buckets(service)
            partition = self._partition
            if not self._left or (
                partition is not None and not (partition in buckets and self._leads(partition))
            ):
                partition = self._partition = self._find_next(buckets)
                self._draw, self._left = bucket, self._together
            self._left -= 1
            if partition is not None:
                own = buckets[partition]
                bucket = own[self._draw % len(own)]
        return service_bucket_partition_key(service, bucket)

    def advise(self, service: str, partition_key: int) -> bytes:
        """Returns a hint that steers a client's future calls to preferred partitions.

        The hint lists buckets, and the client generates idempotency keys that map to them.
        ``partition_key`` locates the client's current call. The hint is empty if this node already
        leads that call's partition and isn't shifting load to other nodes.
        """
        if self._placed == _SHARES and self._leads(partition_of(partition_key, self._count)):
            return b""
        advice = self._advice.get(service)
        if advice is None:
            preferred = {each for each in range(SERVICE_BUCKETS) if each % _SHARES >= self._placed}
            buckets = self._buckets.get(service) or self._list_buckets(service)
            preferred.update(*(own for partition, own in buckets.items() if self._leads(partition)))
            advice = self._advice[service] = encode_buckets(preferred)
        return advice

    def _find_next(self, buckets: _Buckets) -> PartitionId | None:
        """Picks the next partition that this node leads, in round-robin order.

        Only partitions in ``buckets`` are considered. Returns None if this node leads none of them.
        """
        for number in range(self._cursor, self._cursor + self._count):
            partition = PartitionId(number % self._count)
            if partition in buckets and self._leads(partition):
                self._cursor = partition + 1
                return partition
        return None

    def _list_buckets(self, service: str) -> _Buckets:
        buckets = self._buckets[service] = {}
        for bucket in range(SERVICE_BUCKETS):
            partition = partition_of(service_bucket_partition_key(service, bucket), self._count)
            buckets.setdefault(partition, array("H")).append(bucket)
        return buckets
