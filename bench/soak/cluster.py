"""The soak of a cluster: a steady load through a load balancer, with faults and deploys.

Retention is short, but snapshots and trimming follow their default timers.
"""

import asyncio
import json
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack, closing
from pathlib import Path
from statistics import median

from tests.support.polling import until
from tests.system.chaos.cluster_view import INGRESS
from tests.system.namespaces.machine import (
    NamespaceError,
    check_requirements,
    enter_mount_namespace,
)
from tests.system.process.driver import pause
from tests.system.process.ledger import LedgerReader, check_steps

from bench.soak.audit import audit_orders
from bench.soak.balancer import TcpBalancer
from bench.soak.clients import Load
from bench.soak.faults import inject_faults
from bench.soak.growth import Sample, report_growth
from bench.soak.nodes import SoakCluster
from bench.soak.timeline import Timeline
from bench.soak.usage import Sampler
from perdure import Client, SyncClient

_ASYNC_CLIENTS = 6
_THREADS = 128  # enough for the synchronous calls that pile up during a fault
_SAMPLE_SECONDS = 30
_SAMPLES_PER_LINE = 2
_PROGRESS = ("minute", "node-1 server MB", "node-1 disk MB", "log records", "store MB")


def soak(minutes: float, rate: float, seed: int) -> int:
    """Runs the soak, prints the report, and returns the exit code. The run's files are kept."""
    try:
        check_requirements()
        enter_mount_namespace()
    except NamespaceError as error:
        print(f"a cluster can't run here: {error}", file=sys.stderr)
        return 2
    folder = Path(tempfile.mkdtemp(prefix=f"perdure-soak-{seed}-"))
    folder.chmod(0o755)  # The nodes don't run as root.
    timeline = Timeline(folder / "timeline.txt")
    timeline.note(f"seed {seed}, files in {folder}")
    cluster = SoakCluster(folder, seed, timeline)
    with closing(cluster.machine):
        report_growth(asyncio.run(_run(cluster, folder, minutes, rate)))
    timeline.note(f"failures: {_list_counts(timeline.failures)}")
    return int(bool(timeline.failures))


async def _run(cluster: SoakCluster, folder: Path, minutes: float, rate: float) -> list[Sample]:
    loop = asyncio.get_running_loop()
    loop.add_signal_handler(signal.SIGTERM, asyncio.current_task().cancel)  # as Ctrl-C does
    loop.set_default_executor(ThreadPoolExecutor(_THREADS))
    await cluster.start()
    timeline, done, verified = cluster.timeline, asyncio.Event(), asyncio.Event()
    balancer = TcpBalancer([node.ports[INGRESS] for node in cluster.nodes])
    listener = await asyncio.start_server(balancer.forward, "127.0.0.1", 0)
    url = f"http://127.0.0.1:{listener.sockets[0].getsockname()[1]}"
    async with listener, asyncio.TaskGroup() as group, AsyncExitStack() as stack:
        clients = [await stack.enter_async_context(Client(url)) for _ in range(_ASYNC_CLIENTS)]
        load = Load(clients, stack.enter_context(SyncClient(url)), timeline)
        group.create_task(balancer.check_readiness(verified))
        samples = group.create_task(_take_samples(cluster, load, folder / "samples.jsonl", done))
        faults = group.create_task(inject_faults(cluster, folder, done))
        await load.run(minutes, rate)
        done.set()
        timeline.note(f"injected: {_list_counts(await faults)}")
        timeline.note(
            f"{len(load.durations)} calls: median {median(load.durations) * 1000:.0f} ms, "
            f"longest {max(load.durations):.1f} s"
        )
        with timeline.recording("violation", "checking the ledger"):
            await _check_ledger(cluster, load)
        with timeline.recording("violation", "comparing the replicas"):
            segments = await cluster.compare_replicas(timeline.expect)
            timeline.note(f"compared the replicas of {segments} log segments")
        cluster.check_alive()
        verified.set()
    return samples.result()


async def _take_samples(
    cluster: SoakCluster, load: Load, path: Path, done: asyncio.Event
) -> list[Sample]:
    timeline, sampler, samples = cluster.timeline, Sampler(cluster), list[Sample]()
    started = time.monotonic()
    while not done.is_set():
        sample = {"minute": (time.monotonic() - started) / 60}
        with timeline.recording("sampling", "reading the usage"):
            sample |= await sampler.sample()
        with path.open("a") as file:
            print(json.dumps(sample), file=file)
        if len(samples) % _SAMPLES_PER_LINE == 0:
            cells = [f"{name} {sample[name]:.0f}" for name in _PROGRESS if name in sample]
            cells += [f"calls {len(load.durations)}", f"failures {timeline.failures.total()}"]
            timeline.note(", ".join(cells))
        samples.append(sample)
        await pause(done, started + len(samples) * _SAMPLE_SECONDS - time.monotonic())
    return samples


async def _check_ledger(cluster: SoakCluster, load: Load) -> None:
    timeline, ledger = cluster.timeline, LedgerReader(cluster.ledger)
    started, ended = set(load.accepted), set[str]()

    def count_unfinished() -> int:
        for line in ledger.read_new():
            (ended if line.kind == "end" else started).add(line.name)
        return len(started - ended)

    with closing(ledger), timeline.recording("violation", "orders are unfinished"):
        await until(count_unfinished, lambda count: count == 0)
    steps, credits = check_steps(ledger.lines), await load.read_credits()
    for violation in steps.violations + audit_orders(ledger.lines, load.accepted, credits):
        timeline.fail("violation", violation)
    timeline.note(
        f"{len(load.accepted)} orders accepted, {sum(credits.values())} credited; "
        f"{len(steps.seen)} steps, with {steps.reruns} repeats before a result was recorded"
    )


def _list_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {name}" for name, count in sorted(counts.items())) or "none"
