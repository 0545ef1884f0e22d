"""Measurements of a cluster in zones. Each sets its own latency, and leaves no fault behind."""

import argparse
import os
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import count
from statistics import median

from bench.cluster.clusters import (
    ADMIN,
    HANDLERS,
    INGRESS,
    NODE_PORT,
    Cluster,
    Perdure,
    in_parallel,
)
from bench.cluster.rows import Row
from bench.cluster.sites import ZONES, Zones
from bench.continuous_clients import ContinuousClients
from bench.processes import BenchFailed

# Round trips are counted on slow links, so that CPU time hardly affects the count.
_COUNTING_MS = 200
_NEAR_MS, _USUAL_MS, _FAR_MS = 10, 40, 120
# After this long without a record, a leader must confirm its leadership before it runs a handler.
_QUIET_SECONDS = 2.0
_COMMITS_PER_KEY = 7
_KEYS_PER_NODE = 8
_LOSS = 0.01
_BACKLOG_CALLS, _BACKLOG_CALL_BYTES = 200, 100_000
_SMALL_CALLS = 50
_IDLE_SECONDS = 6.0
_PAUSE_SECONDS_MAX = 4.0

_Call = tuple[str, str, object]
"""The node that receives a call, the path and the argument."""


def round_trips(cluster: Cluster, zones: Zones, options: argparse.Namespace) -> Iterator[Row]:
    """Counts the round trips of each kind of call, with one client at each node."""
    led = {node: keys for node, keys in cluster.find_keys().items() if len(keys) > 1}
    if len(led) < 2:
        raise BenchFailed(f"fewer than two nodes lead several partitions: {led}")
    nodes = list(led)
    neighbour = dict(zip(nodes, nodes[1:] + nodes[:1], strict=True))
    zones.set_round_trip(_COUNTING_MS)

    def measure(calls: Sequence[_Call], pause_seconds: float = 0.0) -> float:
        seconds: list[float] = []
        for _ in range(options.repeats):
            time.sleep(pause_seconds)
            seconds += [each.seconds for each in in_parallel(lambda c: cluster.call(*c), calls)]
        return median(seconds) * 1000 / _COUNTING_MS

    for what, steps in (("call with one step", 1), ("call with ten steps", 10)):
        yield Row(f"{what}, round trips", measure([(n, "/Bench/steps", steps) for n in nodes]))
    calls = [(node, f"/Counter/{led[node][0]}/add", 1) for node in nodes]
    yield Row("call to an object that is led here, round trips", measure(calls))
    calls = [(node, f"/Counter/{led[neighbour[node]][0]}/add", 1) for node in nodes]
    yield Row("call to an object that is led elsewhere, round trips", measure(calls), 3.2)
    for where, leader, target in (
        ("the same node", {node: node for node in nodes}, 6.2),
        ("another node", neighbour, 7.2),
    ):
        calls = [(n, f"/Counter/{led[n][0]}/forward", led[leader[n]][1]) for n in nodes]
        what = f"handler calls an object in a quiet partition of {where}, round trips"
        yield Row(what, measure(calls, _QUIET_SECONDS), target)


def commit(cluster: Cluster, zones: Zones, options: argparse.Namespace) -> Iterator[Row]:
    """Times one commit (a send, at the leader) in two nearby zones, with a distant third."""
    zones.set_round_trip(_NEAR_MS)
    zones.set_round_trip(_FAR_MS, zone="c")
    time.sleep(_QUIET_SECONDS)

    def commit_ms(node: str, key: str) -> float:
        send = partial(cluster.call, node, f"/Counter/{key}/add/send", 1)
        seconds: list[float] = []
        for _ in range(_COMMITS_PER_KEY):
            seconds.append(send().seconds)
            time.sleep(3 * _NEAR_MS / 1000)  # The handler finishes before the next send.
        return median(seconds) * 1000

    near = {node: keys for node, keys in cluster.find_keys().items() if node[0] != "c"}
    times = [commit_ms(node, key) for node, keys in near.items() for key in keys[:_KEYS_PER_NODE]]
    what = f"commit in a near zone ({_NEAR_MS}, {_FAR_MS} and {_FAR_MS} ms)"
    yield Row(f"{what}, median partition, ms", median(times))
    note = f"{sum(each <= 20 for each in times)} of {len(times)} partitions within the target"
    yield Row(f"{what}, slowest partition, ms", max(times), 20, note=note)


def workers(cluster: Perdure, zones: Zones, options: argparse.Namespace) -> Iterator[Row]:
    """Runs handlers in a ``perdure run --connect`` in each zone, without ``--zone``."""
    account = {"name": "workers", "role": "service"}
    key = cluster.request(cluster.nodes[0], ADMIN, "/perdure/keys", account).body["key"]
    ledger = cluster.folder / "ledger"
    env = {"PERDURE_AUTH_TOKEN": key, "BENCH_SERVICE": "Connected", "BENCH_LEDGER": str(ledger)}
    for node in cluster.nodes:
        command = [sys.executable, "-m", "perdure", "run", str(HANDLERS), "--name", "connected"]
        command += ["--connect", f"http://{zones.addresses[node]}:{INGRESS}"]
        cluster.spawn(node, f"{node}-worker", command, env)
    for node in cluster.nodes:
        cluster.processes[f"{node}-worker"].wait_printed("Connected to")
        cluster.wait(partial(cluster.call, node, "/Connected/steps", 0))
    time.sleep(_QUIET_SECONDS)  # The workers' connections reach the other nodes.
    zones.set_round_trip(_COUNTING_MS)

    def ten_steps(node: str) -> float:
        calls = (cluster.call(node, "/Connected/steps", 10) for _ in range(options.repeats))
        return median(call.seconds for call in calls) * 1000 / _COUNTING_MS

    slowest = max(in_parallel(ten_steps, cluster.nodes * 2))
    yield Row("ten steps on connected workers, slowest of six clients, round trips", slowest, 13)

    zones.set_round_trip(_FAR_MS)
    zones.lose(_LOSS)
    connections = cluster.count_logged("handlers.connected")
    numbers, ends = count(), time.monotonic() + options.loss_seconds

    def keep_calling(node: str) -> None:
        while time.monotonic() < ends:
            name = f"call-{next(numbers)}"
            cluster.wait(partial(cluster.call, node, "/Connected/recorded", name, key=name))

    in_parallel(keep_calling, cluster.nodes * 4)
    zones.heal()
    connections = cluster.count_logged("handlers.connected") - connections
    for node in cluster.nodes:
        cluster.kill(f"{node}-worker")
    runs = Counter(ledger.read_text().splitlines())
    what = f"steps that ran twice on connected workers ({_FAR_MS} ms, {_LOSS:.0%} loss)"
    note = f"of {len(runs)} steps; workers reconnected {connections} times"
    yield Row(what, sum(times > 1 for times in runs.values()), 0, note=note)


def restart(cluster: Perdure, zones: Zones, options: argparse.Namespace) -> Iterator[Row]:
    """Kills a node, and times its start until ``/ready``: without a backlog, and with one."""
    keys = [key for led in cluster.find_keys().values() for key in led]

    def restart_after(node: str, calls: int) -> tuple[float, int]:
        """Returns the seconds until the node was ready, and the records that it lacked then."""
        other = next(each for each in cluster.nodes if each != node)

        def write(number: int) -> None:
            path = f"/Counter/{keys[number % len(keys)]}/discard"
            payload = os.urandom(_BACKLOG_CALL_BYTES // 2).hex() if calls else ""
            cluster.wait(partial(cluster.call, other, path, payload))

        zones.set_round_trip(0)
        cluster.kill(node)
        in_parallel(write, range(max(calls, len(keys))), threads=4)  # This awaits the failover.
        time.sleep(_QUIET_SECONDS)  # Nodes report their progress once a second.
        committed = [
            max(each["applied_lsn"] for each in row["replicas"])
            for row in cluster.read_partitions(other)
        ]
        zones.set_round_trip(_FAR_MS)
        began = time.monotonic()
        cluster.start(node)
        cluster.wait(partial(cluster.request, node, NODE_PORT, "/ready"), poll_seconds=0.05)
        seconds = time.monotonic() - began
        applied = [
            sum(each["applied_lsn"] for each in row["replicas"] if each["node"] == node)
            for row in cluster.read_partitions(node)
        ]
        zones.set_round_trip(0)
        cluster.wait_recovered()
        return seconds, sum(max(c - a, 0) for c, a in zip(committed, applied, strict=True))

    seconds, _ = restart_after(cluster.nodes[-1], 0)
    yield Row(f"restart until /ready ({_FAR_MS} ms), s", seconds, 8)
    seconds, behind = restart_after(cluster.nodes[-1], _BACKLOG_CALLS)
    what = f"restart after missing {_BACKLOG_CALLS * _BACKLOG_CALL_BYTES // 10**6} MB"
    yield Row(f"{what}: until /ready, s", seconds)
    yield Row(f"{what}: records still to apply at /ready", behind, 0)


def traffic(cluster: Perdure, zones: Zones, options: argparse.Namespace) -> Iterator[Row]:
    """Counts bytes between zones while each node gets one small call at a time."""
    zones.set_round_trip(_USUAL_MS)
    time.sleep(_QUIET_SECONDS)

    def measure(calls: int, rest_seconds: float) -> tuple[int, float]:
        before, began = zones.count_bytes(), time.monotonic()
        in_parallel(
            lambda node: [cluster.call(node, "/Bench/steps", 1) for _ in range(calls)],
            cluster.nodes,
        )
        time.sleep(rest_seconds)
        return zones.count_bytes() - before, time.monotonic() - began

    idle_bytes, idle_seconds = measure(0, _IDLE_SECONDS)
    idle_rate = idle_bytes / idle_seconds
    total, seconds = measure(_SMALL_CALLS, _QUIET_SECONDS)
    per_call = (total - idle_rate * seconds) / (_SMALL_CALLS * len(cluster.nodes))
    yield Row("bytes between zones per call with one step, six nodes", per_call, 2_500)
    yield Row("bytes between zones per second while idle, six nodes", idle_rate)


def pause(cluster: Perdure, zones: Zones, options: argparse.Namespace) -> Iterator[Row]:
    """Repeatedly cuts off the zone with the most leaders, while clients call the other zones."""
    zones.set_round_trip(_USUAL_MS)
    pauses: list[float] = []
    for trial in range(options.trials):
        led = cluster.find_keys()
        keys = {zone: [k for n in led if n[0] == zone for k in led[n]] for zone in ZONES}
        lost, *others = sorted(ZONES, key=lambda zone: -len(keys[zone]))
        called = keys[lost] + [key for zone in others for key in keys[zone][:2]]
        ingresses = [(at, INGRESS) for node, at in zones.addresses.items() if node[0] != lost]
        with ContinuousClients(ingresses, f"cut-{trial}", called) as clients:
            zones.cut_off(lost)
            pauses.append(clients.wait_completed(time.monotonic()))
        zones.heal()
        cluster.wait_recovered()
    within = sum(seconds <= _PAUSE_SECONDS_MAX for seconds in pauses)
    what = f"pause when a zone is cut off ({_USUAL_MS} ms, six nodes)"
    listed = " ".join(f"{seconds:.1f}" for seconds in pauses)
    yield Row(f"{what}, median, s", median(pauses), note=listed)
    note = f"{within} of {len(pauses)} trials within the target"
    yield Row(f"{what}, longest, s", max(pauses), _PAUSE_SECONDS_MAX, note=note)
