"""Compares a partition's tables at an operator's request, and waits for the result.

Any node can do this, because the digests and their progress arrive in heartbeats. The replicas
compute them in ``table_comparison.py``.
"""

import asyncio
from collections.abc import Callable, Mapping

from perdure.cluster.control.control_plane import ControlPlane
from perdure.cluster.protocol.failure_detector import ReplicaReport
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.protocol.table_digests import (
    ComparisonProgress,
    ReplicaWatch,
    TablesComparison,
    are_hashing,
    compare_replicas,
    live_replicas,
    need_recheck,
)
from perdure.core.errors import PartitionUnavailable
from perdure.core.ids import first_partition_key
from perdure.core.limits import VERIFY_POLL_MS
from perdure.engine.commands.commands import CompareTables
from perdure.node.partition.gateway import propose_and_wait
from perdure.node.routing.routed_gateway import RoutedGateway

# How long to wait for a replica that isn't computing its digest, before repeating the comparison.
COMPARISON_REPEAT_MS = 10_000
# How long a replica may make no progress before the comparison fails.
COMPARISON_STALL_MS = 60_000
# A replica that keeps abandoning its digest appears to advance, so repetitions are limited too.
COMPARISON_REPEATS_MAX = 20

OnProgress = Callable[[int, bool], None]
"""Receives the slowest replica's progress in percent, and whether this is a recheck."""


async def compare_now(
    plane: ControlPlane,
    gateway: RoutedGateway,
    partition: int,
    on_progress: OnProgress = lambda _percent, _is_recheck: None,
) -> TablesComparison:
    """Compares the tables of all live replicas.

    A replica may miss the ``CompareTables`` record while downloading tables, so the record is then
    appended again, which restarts every digest.

    Raises:
        PartitionUnavailable: The tables can't be compared now. The message gives the reason.
    """
    if not all(map(plane.detector.has_reported, plane.membership.members())):
        raise PartitionUnavailable("tables can only be compared when all nodes are up")
    meta = plane.membership.partitions[partition]
    reports = live_replicas(plane.detector, partition, meta)
    before = max((each.hashing_lsn or each.digest_lsn for each in reports.values()), default=0)
    watch, progress = ReplicaWatch(plane.detector, partition, meta), ComparisonProgress(before)
    loop, is_recheck = asyncio.get_running_loop(), need_recheck(reports)
    await _begin_comparison(gateway, partition, is_recheck)
    repeated_at = loop.time() + COMPARISON_REPEAT_MS / 1000
    repeat_count = 0
    while True:
        meta = plane.membership.partitions[partition]
        comparison = compare_replicas(plane.detector, partition, meta)
        if comparison is not None and comparison.lsn > before:
            return watch.complete(comparison, meta)
        reports = live_replicas(plane.detector, partition, meta)
        is_recheck = is_recheck or need_recheck(reports)  # The leader starts it.
        progress.update(reports, loop.time())
        if stalled := progress.stalled(loop.time() - COMPARISON_STALL_MS / 1000):
            raise PartitionUnavailable(_describe_stall(stalled))
        if are_hashing(reports):
            repeated_at = loop.time() + COMPARISON_REPEAT_MS / 1000
            on_progress(progress.percent, is_recheck)
        elif loop.time() >= repeated_at:
            if (repeat_count := repeat_count + 1) > COMPARISON_REPEATS_MAX:
                raise PartitionUnavailable(
                    f"the comparison was started {repeat_count} times, but some replica always "
                    "missed or abandoned it: see `perdure cluster status`, then verify again"
                )
            await _begin_comparison(gateway, partition, is_recheck)
            repeated_at = loop.time() + COMPARISON_REPEAT_MS / 1000
        await asyncio.sleep(VERIFY_POLL_MS / 1000)


async def _begin_comparison(gateway: RoutedGateway, partition: int, is_recheck: bool) -> None:
    """Appends a ``CompareTables`` record, and waits until the leader has applied it."""
    partition_key = first_partition_key(partition, gateway.partition_count)
    try:
        async with asyncio.timeout(COMPARISON_STALL_MS / 1000):
            await propose_and_wait(gateway, CompareTables(is_recheck), partition_key)
    except TimeoutError:
        raise PartitionUnavailable(
            f"the partition committed nothing for {COMPARISON_STALL_MS // 1000} s: see `perdure "
            "cluster status`, then verify again"
        ) from None


def _describe_stall(stalled: Mapping[NodeId, ReplicaReport]) -> str:
    causes = " and ".join(
        f"{name_of(node)} stopped reading its tables at {report.hashed_percent}%"
        if report.hashing_lsn
        else f"{name_of(node)} hasn't started to read its tables"
        for node, report in sorted(stalled.items())
    )
    return (
        f"there was no progress for {COMPARISON_STALL_MS // 1000} s, because {causes}: check the "
        "disk and the logs there, then verify again"
    )
