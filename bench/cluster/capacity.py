"""CPU time per call in clusters without zones: by size, in a surge, and against another commit.

The two systems that are compared get their load in alternating turns, or at the same time if they
are equally fast, so that changes in the machine's speed affect both.
"""

import argparse
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple

from bench.against import check_imports, export_commit, import_from
from bench.cluster.clusters import INGRESS, Perdure, UnrelatedNodes, in_parallel
from bench.cluster.rows import Row
from bench.cluster.sites import Loopback
from bench.loadgen import Load, drive_together
from bench.processes import ROOT, BenchFailed
from bench.systems.restate_sdk import write_bytecode
from perdure.cluster.metadata.raft.member_supervisor import MEMBER_COMMAND
from perdure.core.ids import parse_invocation_id, partition_key_of, partition_of

_CAPACITY_MIN = {3: 1.5, 7: 3.2, 12: 5.0}
_OVERHEAD_PERCENT_MAX = 3
_SURGE_RATIO_MAX = 2.3
_SURGE_CLIENTS_PER_NODE = 100
_SURGE_CALLS_PER_NODE = 1_000
_SHARED_CORES = Path(__file__).with_name("shared_cores")
_CLIENTS_PER_NODE = 40  # They share one connection.
_CALLS_PER_NODE = 600
_SINGLE_NODE_CALLS = 1_800
_WARM_UP_CALLS = 200
_STEPS = b"3"
# A turn's last records are applied and flushed within this time, with up to 28 partitions.
_DRAIN_SECONDS = 4.0
_IDLE_SECONDS = 2.0
_NS_PER_MS = 1e6


class _Turn(NamedTuple):
    """CPU time of each node's main process and of all workers, and the connections left open."""

    cpu_ms: list[float]
    workers_ms: float
    calls: int
    seconds: float
    connections: int

    def nodes_ms(self, idle: "_Turn") -> list[float]:
        """Returns each node's CPU time per call, less what the node uses while idle."""
        share = self.seconds / idle.seconds
        pairs = zip(self.cpu_ms, idle.cpu_ms, strict=True)
        return [(used - resting * share) / self.calls for used, resting in pairs]

    def busiest_per_worker_ms(self, idle: "_Turn") -> float:
        """Returns the busiest node's CPU time per call, relative to the workers'.

        Workers do the same work in every cluster. So the ratio cancels out the slowdown of all
        processes when many of them share a few cores.
        """
        workers_ms = self.workers_ms - idle.workers_ms * self.seconds / idle.seconds
        return max(self.nodes_ms(idle)) / (workers_ms / self.calls)


def capacity(work: Path, options: argparse.Namespace) -> Iterator[Row]:
    """Compares the busiest node of each cluster with a single node."""
    with closing(Perdure(work, Loopback(1))) as single:
        single.launch()
        _take_turn(single, _SINGLE_NODE_CALLS)
        for size in options.sizes:
            nodes, _, partitions = size.partition("x")
            env = {"PERDURE_WORKER__PARTITION_COUNT": partitions} if partitions else {}
            with closing(Perdure(work, Loopback(int(nodes)), env)) as cluster:
                cluster.launch()
                yield from _compare(single, cluster, options.turns)


def surge(work: Path, options: argparse.Namespace) -> Iterator[Row]:
    """Compares a cluster with unrelated nodes when all nodes go from idle to saturated."""
    env = {"PYTHONPATH": str(_SHARED_CORES)}
    with (
        closing(Perdure(work, Loopback(3), env)) as cluster,
        closing(UnrelatedNodes(work, Loopback(3), env)) as unrelated,
    ):
        for system in (cluster, unrelated):
            system.launch()
            _take_turn(system, _WARM_UP_CALLS)
        ratios = [_surge_ms(cluster) / _surge_ms(unrelated) for _ in range(options.turns)]
    what = "three nodes in a surge: CPU per call, relative to unrelated nodes"
    yield Row.of_rounds(what, ratios, _SURGE_RATIO_MAX)


def overhead(work: Path, options: argparse.Namespace) -> Iterator[Row]:
    """Compares three nodes with three nodes of another commit. Each pair has new processes."""
    checkouts = [export_commit(options.commit, work / "commit"), ROOT]
    for checkout in checkouts:
        check_imports(checkout)
        write_bytecode(checkout)
    changes: dict[bool, list[float]] = {False: [], True: []}
    for pair in range(options.pairs):
        with ExitStack() as stack:
            old, new = (
                stack.enter_context(closing(Perdure(work, Loopback(3), import_from(checkout))))
                for checkout in checkouts
            )
            for cluster in (new, old) if pair % 2 else (old, new):
                cluster.launch()
                _take_turn(cluster, _WARM_UP_CALLS, has_key=True)
            for has_key, found in changes.items():
                turn = partial(_take_turn, calls_per_node=_CALLS_PER_NODE, has_key=has_key)
                turns = [in_parallel(turn, (old, new)) for _ in range(options.turns)]
                found.append(median(sum(b.cpu_ms) / sum(a.cpu_ms) for a, b in turns) - 1)
    for has_key, found in changes.items():
        what = f"three nodes against {options.commit}: CPU per call {_kind(has_key)}, %"
        yield Row.of_rounds(what, [change * 100 for change in found], _OVERHEAD_PERCENT_MAX)


def _compare(single: Perdure, cluster: Perdure, turns: int) -> Iterator[Row]:
    size = len(cluster.nodes)
    title = f"{size} nodes, {cluster.count_partitions()} partitions"
    _take_turn(cluster, _WARM_UP_CALLS, has_key=True)
    single_idle, idle = _rest(single), _rest(cluster)
    moved = _count_forwarding(cluster)
    taken: list[_Turn] = []
    for has_key in (False, True):
        corrected, plain = list[float](), list[float]()
        for _ in range(turns):
            one = _take_turn(single, _SINGLE_NODE_CALLS, has_key)
            many = _take_turn(cluster, _CALLS_PER_NODE, has_key)
            taken.append(many)
            corrected.append(
                one.busiest_per_worker_ms(single_idle) / many.busiest_per_worker_ms(idle)
            )
            plain.append(max(one.nodes_ms(single_idle)) / max(many.nodes_ms(idle)))
        yield Row.of_rounds(
            f"{title}: capacity {_kind(has_key)}, single nodes",
            corrected,
            at_least=None if has_key else _CAPACITY_MIN.get(size),
            note=f"{median(plain):.2f} without the correction for shared cores",
        )
    gained = taken[-1].connections - idle.connections
    note = f"idle, then by turn: {' '.join(str(turn.connections) for turn in (idle, *taken))}"
    yield Row(f"{title}: established connections gained under load", gained, 0, note=note)
    yield Row(f"{title}: nodes that forwarded a call without a key", moved, 0)
    percent = max(idle.cpu_ms) / idle.seconds / 10
    yield Row(f"{title}: idle CPU of the busiest node, % of a core", percent)


def _surge_ms(system: Perdure) -> float:
    """Lets the nodes become idle, and returns their total CPU time per call in a surge."""
    idle = _rest(system)
    turn = _take_turn(system, _SURGE_CALLS_PER_NODE, clients=_SURGE_CLIENTS_PER_NODE)
    return sum(turn.nodes_ms(idle))


def _count_forwarding(cluster: Perdure) -> int:
    """Returns how many leaders place a call without a key in another node's partition."""
    leaders = [row["leader"] for row in cluster.read_partitions()]

    def is_forwarded(node: str) -> bool:
        sent = parse_invocation_id(cluster.call(node, "/Bench/steps/send", 0).body["invocationId"])
        return leaders[partition_of(partition_key_of(sent), len(leaders))] != node

    return sum(map(is_forwarded, set(leaders)))


def _take_turn(
    cluster: Perdure, calls_per_node: int, has_key: bool = False, clients: int = _CLIENTS_PER_NODE
) -> _Turn:
    """Sends the same number of calls to every node."""
    run = time.monotonic_ns()
    loads = [
        Load(
            INGRESS,
            "/Bench/steps",
            _STEPS,
            calls_per_node,
            clients,
            deadline_s=120.0,
            idempotency_key=f"{run}-{address}-{{n}}" if has_key else "",
            host=address,
        )
        for address in cluster.site.addresses.values()
    ]
    before, workers_ms = _cpu_ms(cluster), _workers_ms(cluster)
    began = time.monotonic()
    for outcome in drive_together(loads):
        if outcome.failures:
            raise BenchFailed(f"{outcome.failures} requests failed: {outcome.statuses}")
    time.sleep(_DRAIN_SECONDS)
    return _Turn(
        _cpu_ms_since(cluster, before),
        _workers_ms(cluster) - workers_ms,
        calls_per_node * len(loads),
        time.monotonic() - began,
        _count_connections(),
    )


def _rest(cluster: Perdure) -> _Turn:
    time.sleep(_IDLE_SECONDS)
    before, workers_ms = _cpu_ms(cluster), _workers_ms(cluster)
    time.sleep(_IDLE_SECONDS)
    used = _cpu_ms_since(cluster, before)
    return _Turn(used, _workers_ms(cluster) - workers_ms, 0, _IDLE_SECONDS, _count_connections())


def _cpu_ms(cluster: Perdure) -> list[float]:
    return [cluster.processes[node].cpu_ns() / _NS_PER_MS for node in cluster.nodes]


def _workers_ms(cluster: Perdure) -> float:
    nodes = (cluster.processes[node] for node in cluster.nodes)
    return sum(node.children_cpu_ns(without=MEMBER_COMMAND[-1]) for node in nodes) / _NS_PER_MS


def _cpu_ms_since(cluster: Perdure, before: list[float]) -> list[float]:
    return [now - then for now, then in zip(_cpu_ms(cluster), before, strict=True)]


def _count_connections() -> int:
    """Returns the number of established TCP connections in this network namespace.

    The number opened would show no leak, because a busy node drops the connections that it relays
    for workers, which then reconnect.
    """
    lines = Path("/proc/net/snmp").read_text().splitlines()
    names, values = (line.split() for line in lines if line.startswith("Tcp:"))
    return int(values[names.index("CurrEstab")]) // 2  # Both ends are here.


def _kind(has_key: bool) -> str:
    return "with idempotency keys" if has_key else "without keys"
