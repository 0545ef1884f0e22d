"""Chooses the partition of clients' calls that any partition may run: those of services without
keys. Pure.

A node runs them in partitions that it leads itself, which saves a request to another node. Calls
that come one after the other share a partition: they then share its batches in the log and its
flushes, too. While the node is busy and the others are less so, more and more calls get a random
partition. So they spread over all nodes even if clients use only one. If all are equally busy, that
would only add work.

The partition of a call with an idempotency key follows from that key alone. A client that generates
its keys is told which buckets to choose (``proto/automatic_keys.py``), by the same rule.
"""

from collections.abc import Callable

from perdure.core.hashing import SERVICE_BUCKETS, service_bucket_partition_key
from perdure.core.ids import PartitionId, partition_of
from perdure.core.limits import CONCURRENT_INVOCATIONS_MAX
from perdure.proto.automatic_keys import encode_buckets

_BUSY_PERCENT = 70  # of a core
_LESS_BUSY_PERCENT = 20  # by so much less the others have to be busy
_SMOOTHING = 4  # measurements, about as many as there are between two reports to other nodes
# Of so many calls, some are placed here: fewer after each busy measurement, more after the others.
_SHARES = 16
_LESS, _MORE = 4, 1
# Calls that share a partition take at most one in so many of its slots.
_SLOT_SHARE = 16


class CallPlacement:
    """The rule of one node.

    ``leads``: whether the node leads a partition. ``slots``: how many invocations one runs at once.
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
        self._left = 0  # of the calls that share a partition
        self._partition: PartitionId | None = None  # that they share; None if the node leads none
        self._draw = 0  # chooses their bucket
        self._cursor = 0  # the partition at which the next search begins
        self._buckets: dict[str, dict[PartitionId, list[int]]] = {}  # by service
        self._advice: dict[str, bytes] = {}  # by service, until the next measurement
        self._placed = _SHARES
        self._measured = 0.0, 0.0
        self._busy_percent = 0.0

    @property
    def busy_percent(self) -> int:
        """The share of a core that the event loop has used in the last measurements."""
        return round(self._busy_percent)

    def measure(self, at_s: float, cpu_s: float, others_percent: float = 0.0) -> None:
        """Notes the CPU time that the event loop has used so far. ``at_s``: the present time.

        ``others_percent``: the mean ``busy_percent`` of the other nodes.
        """
        self._advice.clear()
        if self._partition is None:
            self._left = 0  # the node may lead a partition by now
        before_s, used_s = self._measured
        self._measured = at_s, cpu_s
        percent = 100 * (cpu_s - used_s) / max(at_s - before_s, 0.001)
        self._busy_percent += (percent - self._busy_percent) / _SMOOTHING
        if percent > max(_BUSY_PERCENT, others_percent + _LESS_BUSY_PERCENT):
            self._placed = max(self._placed - _LESS, 0)
        else:
            self._placed = min(self._placed + _MORE, _SHARES)

    def choose_partition_key(self, service: str, bucket: int) -> int:
        """Returns the partition key of a call. ``bucket``: a random one of the service."""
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
        """Returns the buckets for a client's next keys, or nothing if this key was suitable."""
        if self._placed == _SHARES and self._leads(partition_of(partition_key, self._count)):
            return b""
        advice = self._advice.get(service)
        if advice is None:
            preferred = {each for each in range(SERVICE_BUCKETS) if each % _SHARES >= self._placed}
            buckets = self._buckets.get(service) or self._list_buckets(service)
            preferred.update(*(own for partition, own in buckets.items() if self._leads(partition)))
            advice = self._advice[service] = encode_buckets(preferred)
        return advice

    def _find_next(self, buckets: dict[PartitionId, list[int]]) -> PartitionId | None:
        """Returns the next partition in turn that this node leads, and that has buckets."""
        for number in range(self._cursor, self._cursor + self._count):
            partition = PartitionId(number % self._count)
            if partition in buckets and self._leads(partition):
                self._cursor = partition + 1
                return partition
        return None

    def _list_buckets(self, service: str) -> dict[PartitionId, list[int]]:
        buckets = self._buckets[service] = {}
        for bucket in range(SERVICE_BUCKETS):
            partition = partition_of(service_bucket_partition_key(service, bucket), self._count)
            buckets.setdefault(partition, []).append(bucket)
        return buckets
