"""The soak of a node or a cluster on this machine, with faults, deploys and a final restore."""

import asyncio
import signal
import sys
import tempfile
import time
from collections import Counter
from contextlib import closing
from pathlib import Path

from tests.support.polling import until
from tests.system.chaos.cluster_view import ADMIN, COMPARED_SECONDS
from tests.system.namespaces.machine import (
    NamespaceError,
    check_requirements,
    enter_mount_namespace,
)

from bench.soak.audit import check_ledger
from bench.soak.balancer import TOOLS, URL, Balancer
from bench.soak.clients import Load, open_load
from bench.soak.faults import inject_faults
from bench.soak.growth import JUDGED_MINUTES_MIN, MARGINS, find_growth, format_thirds
from bench.soak.nodes import PARTITIONS, SoakCluster
from bench.soak.periods import format_periods
from bench.soak.sampling import take_samples
from bench.soak.stored import store_invocations
from bench.soak.timeline import VIOLATION, Timeline
from bench.soak.usage import Sampler, read_backup_lag

_CLUSTER_COLUMNS = ("node-1 metadata MB", "node-1 metadata fds", "log records")
# Nodes compare their tables in the background, so each partition gets this much longer to finish.
_SECONDS_PER_STORED = 0.0005


def soak(node_count: int, minutes: float, rate: float | None, seed: int, stored: int) -> int:
    """Runs the soak, prints the report, and returns the exit code. The run's files are kept."""
    try:
        check_requirements(*TOOLS)
        enter_mount_namespace()
    except NamespaceError as error:
        print(f"{error}. To soak a server that you have started, use --url", file=sys.stderr)
        return 2
    timeline = Timeline(Path(tempfile.mkdtemp(prefix=f"perdure-soak-{seed}-")))
    timeline.folder.chmod(0o755)  # The nodes don't run as root.
    timeline.note(f"seed {seed}, files in {timeline.folder}")
    cluster = SoakCluster(node_count, seed, timeline)
    with closing(cluster.machine):
        cluster.machine.network.enter_gateway()
        asyncio.run(_run(cluster, minutes, rate, stored))
    timeline.note(f"FAILED: {_list_counts(timeline.failures)}" if timeline.failures else "PASSED")
    return int(bool(timeline.failures))


async def _run(cluster: SoakCluster, minutes: float, rate: float | None, count: int) -> None:
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)  # as Ctrl-C does
    timeline, verified, stored = cluster.timeline, asyncio.Event(), None
    if count:
        stored = await asyncio.to_thread(store_invocations, timeline.folder, count, PARTITIONS)
        timeline.note(f"restoring {stored.census.invocations:,} stored invocations")
    await cluster.start(stored.url if stored else None)
    balancer = Balancer(cluster.nodes, timeline)
    async with asyncio.TaskGroup() as group, open_load([URL], timeline) as load:
        group.create_task(balancer.check_readiness(verified))
        for account in load.accepted:  # The workers don't run as root.
            (cluster.ledger / account).touch()
            (cluster.ledger / account).chmod(0o666)
        if rate is None:
            rate = await load.choose_rate()
            # A leak could hide in the memory that the peak has left free.
            await cluster.restart(cluster.nodes[0])
            await cluster.wait_serving()
            await until(balancer.are_all_ready)
        await _run_with_faults(cluster, load, minutes, rate)
        with timeline.recording(VIOLATION, "checking the ledger"):
            await check_ledger(cluster.ledger, load, timeline)
        if len(cluster.nodes) > 1:
            with timeline.recording(VIOLATION, "comparing the replicas"):
                timeout_s = COMPARED_SECONDS + count * _SECONDS_PER_STORED
                segments = await cluster.compare_replicas(timeline.expect, timeout_s)
                timeline.note(f"compared the replicas of {segments} log segments")
        cluster.check_alive()
        with timeline.recording(VIOLATION, "restoring the backup"):
            await _check_restore(cluster, load, balancer)
        if stored:
            with timeline.recording(VIOLATION, "reading the stored invocations"):
                port = cluster.nodes[0].ports[ADMIN]
                are_unchanged = await asyncio.to_thread(stored.are_unchanged, port)
                timeline.expect(are_unchanged, "stored invocations are missing or have changed")
        verified.set()


async def _run_with_faults(cluster: SoakCluster, load: Load, minutes: float, rate: float) -> None:
    timeline, done = cluster.timeline, asyncio.Event()
    _, injected, samples = await asyncio.gather(
        load.run(minutes, rate, done),
        inject_faults(cluster, done),
        take_samples(load, timeline, done, Sampler(cluster).sample),
    )
    timeline.note(f"injected: {_list_counts(Counter(injected.values()))}")
    periods = format_periods(samples, load.list_timed_calls(), injected)
    timeline.note(f"results:\n{format_thirds(samples, load.latencies)}\n\n{periods}")
    if minutes < JUDGED_MINUTES_MIN:
        timeline.note(f"growth isn't judged in a run of less than {JUDGED_MINUTES_MIN} minutes")
        return
    columns = [name for name in MARGINS if len(cluster.nodes) > 1 or name not in _CLUSTER_COLUMNS]
    for finding in find_growth(samples, columns):
        timeline.fail("growth", finding)


async def _check_restore(cluster: SoakCluster, load: Load, balancer: Balancer) -> None:
    """Destroys every disk with some orders in flight, restores, and checks the ledger again."""
    held = await load.hold_orders()
    accepted_at = time.monotonic()

    async def is_backed_up() -> bool:
        # Results keep expiring, so the lag may never be zero.
        age = time.monotonic() - accepted_at
        return max([await read_backup_lag(node) for node in cluster.nodes]) < age

    await until(is_backed_up, what="the backup is current")
    cluster.timeline.note("destroying every node's disk, and restoring the backup")
    await cluster.destroy_and_restore()
    await until(balancer.are_all_ready)
    for order in held:
        with cluster.timeline.recording(VIOLATION, f"releasing {order.id}"):
            await order.signal("release", True)
    await check_ledger(cluster.ledger, load, cluster.timeline)
    cluster.check_alive()


def _list_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items()))
