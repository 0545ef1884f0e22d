"""``python -m bench.three_nodes``: three nodes of perdure and of the reference server.

Both keep two copies of every record and call the same service. They never run at the same time:
they take turns, in another order each round, and ratios are formed within a round. Latency is
measured with one client that calls each node in turn; throughput with clients spread over all
nodes.

Then the node that leads most partitions is killed with SIGKILL, several times, while clients go on
calling. Planned leadership transfers are timed for perdure only, because the reference server has
no command for them.
"""

import argparse
import json
import os
import platform
import statistics
import sys
import tempfile
import time
from collections.abc import Iterable
from pathlib import Path

import perdure
from bench import sandbox
from bench.continuous_clients import ContinuousClients
from bench.loadgen import Generator, Load, Outcome
from bench.machine import describe_machine
from bench.processes import ROOT, BenchFailed
from bench.systems.clusters import CLUSTERS, NODES, PARTITIONS, REPLICATION, SdkCluster
from bench.systems.restate_sdk import install_service

RESULTS = ROOT / "bench" / "results"
_CLIENTS = (50, 200)
_BASELINE = "reference"
Figures = dict[str, float]


def main() -> int:
    options = _parse()
    if not sandbox.is_inside():
        install_service(options.service)
        for name in options.systems:
            CLUSTERS[name].install()
        if sandbox.can_isolate():
            return sandbox.enter(sys.argv[1:], tempfile.gettempdir(), "bench.three_nodes")
        say("runs in the machine's network and process namespaces: only root can create others")
    rounds: dict[str, list[Figures]] = {name: [] for name in options.systems}
    samples: dict[str, list[float]] = {}
    failures: list[str] = []
    generator = Generator()
    started = time.strftime("%Y-%m-%dT%H-%M-%S")
    try:
        for number in range(options.rounds):
            first = number % len(options.systems)
            for name in (*options.systems[first:], *options.systems[:first]):
                say(f"round {number + 1} of {options.rounds}: {name}")
                try:
                    found = run(name, generator, options, samples)
                except (BenchFailed, OSError, ValueError) as failure:
                    failures.append(f"{name}: {failure}")
                    found = {}
                rounds[name].append(found)
    except KeyboardInterrupt:
        failures.append("interrupted: later measurements are missing")
    finally:
        generator.close()
    text = render(rounds, samples, failures)
    RESULTS.mkdir(exist_ok=True)
    path = RESULTS / f"three-nodes-{started}"
    record = {"about": about(), "rounds": rounds, "samples": samples, "failures": failures}
    path.with_suffix(".json").write_text(json.dumps(record, indent=1) + "\n")
    path.with_suffix(".txt").write_text(text)
    print(f"{text}\n{path}.txt")
    return 1 if failures else 0


def say(text: str) -> None:
    print(f"[{time.strftime('%H:%M:%S')}] {text}", file=sys.stderr, flush=True)


def about() -> dict[str, str]:
    return {
        "perdure": perdure.__version__,
        "machine": describe_machine(),
        "python": platform.python_version(),
        "load": f"{os.getloadavg()[2]:.1f} processes running, 15-minute average",
        "clusters": f"{NODES} nodes, {PARTITIONS} partitions, {REPLICATION} copies",
    }


def run(
    name: str, generator: Generator, options: argparse.Namespace, samples: dict[str, list[float]]
) -> Figures:
    """Starts a cluster and takes all measurements on it."""
    with tempfile.TemporaryDirectory(prefix=f"bench-{name}-") as folder:
        cluster = CLUSTERS[name](Path(folder), options.service)
        try:
            cluster.launch()
            figures = measure_latency(cluster, generator, options.requests)
            if options.seconds:
                figures |= measure_throughput(cluster, generator, options.seconds)
            pauses = [measure_pause(cluster, number) for number in range(options.kills)]
            if pauses:
                samples.setdefault(f"{name}: pause after kill -9, s", []).extend(pauses)
                figures["pause after kill -9, p50, s"] = statistics.median(pauses)
            moves = [measure_transfer(cluster, number) for number in range(options.moves)]
            if found := [pause for pause in moves if pause is not None]:
                samples.setdefault(f"{name}: pause at a hand-over, s", []).extend(found)
                figures["pause at a hand-over, p50, s"] = statistics.median(found)
            return figures
        finally:
            cluster.stop()


def measure_latency(cluster: SdkCluster, generator: Generator, requests: int) -> Figures:
    """Measures one client that calls each node in turn."""
    figures: Figures = {}
    for what, path, body, keys in (
        ("0 steps", "/Bench/steps", b"0", 0),
        ("3 steps", "/Bench/steps", b"3", 0),
        ("get + set", "/Counter/latency-{n}/add", b"1", 2 * PARTITIONS),
    ):
        latencies: list[float] = []
        for port in (node.port for node in cluster.nodes):
            generator.drive(Load(port, path, body, requests // 10, 1, keys=keys))
            latencies += _latencies_of(
                generator.drive(Load(port, path, body, requests, 1, keys=keys))
            )
        latencies.sort()
        for share in (10, 50, 99):  # other load on the machine affects the first least
            figures[f"one client, {what}, p{share}, ms"] = (
                latencies[len(latencies) * share // 100] * 1e3
            )
    return figures


def measure_throughput(cluster: SdkCluster, generator: Generator, seconds: float) -> Figures:
    """Measures many clients, a third of them at each node."""
    figures: Figures = {}
    for count in _CLIENTS:
        before = cluster.cpu_seconds()
        each = -(-count // len(cluster.nodes))
        loads = [
            Load(node.port, "/Bench/steps", b"1", 1 << 30, each, seconds_max=seconds)
            for node in cluster.nodes
        ]
        outcomes = generator.drive_together(loads)
        answered = len([one for outcome in outcomes for one in _latencies_of(outcome)])
        longest = max(outcome.seconds for outcome in outcomes)
        figures[f"{count} clients, 1 step, rate, /s"] = answered / longest
        used = cluster.cpu_seconds() - before
        figures[f"{count} clients, 1 step, CPU of all nodes, ms"] = used / answered * 1e3
    return figures


def measure_pause(cluster: SdkCluster, number: int) -> float:
    """Kills the node that leads most partitions. Returns the longest time that a client waited.

    Starts the node again before it returns.
    """
    node = cluster.busiest()
    with ContinuousClients(cluster.ingresses, f"kill-{number}") as clients:
        killed = time.monotonic()
        node.kill()
        pause = clients.wait_completed(killed)
    cluster.start(node)
    cluster.wait_healthy(node)
    cluster.wait_settled()
    return pause


def measure_transfer(cluster: SdkCluster, number: int) -> float | None:
    """Transfers a partition's leadership. Returns the longest time that a client waited.

    None if the system has no such command.
    """
    with ContinuousClients(cluster.ingresses, f"move-{number}") as clients:
        began = time.monotonic()
        if not cluster.transfer_leadership(number % PARTITIONS):
            return None
        return clients.wait_completed(began)


def render(
    rounds: dict[str, list[Figures]], samples: dict[str, list[float]], failures: Iterable[str]
) -> str:
    """Returns the report: medians, and for each figure the median of the rounds' ratios."""
    lines = [f"{key}: {text}" for key, text in about().items()]
    titles = [f"{name:>20}{'ratio' if name != _BASELINE else '':>6}" for name in rounds]
    lines += ["", f"{'':44}" + "".join(titles)]
    keys = list(dict.fromkeys(key for runs in rounds.values() for run in runs for key in run))
    for key in keys:
        cells: list[str] = []
        for name, runs in rounds.items():
            values = [run[key] for run in runs if key in run]
            ratios = [
                run[key] / base[key]
                for run, base in zip(runs, rounds.get(_BASELINE, ()), strict=False)
                if name != _BASELINE and key in run and key in base
            ]
            cells.append(f"{statistics.median(values):20.2f}" if values else f"{'-':>20}")
            cells.append(f"{statistics.median(ratios):6.2f}" if ratios else " " * 6)
        lines.append(f"{key:44}" + "".join(cells))
    lines.append("")
    for key, values in samples.items():
        ordered = sorted(values)
        listed = ", ".join(f"{value:.2f}" for value in ordered)
        middle = statistics.median(ordered)
        lines.append(f"{key}: p50 {middle:.2f}, max {ordered[-1]:.2f} ({listed})")
    lines += [f"FAILED {failure}" for failure in failures]
    return "\n".join(lines) + "\n"


def _latencies_of(outcome: Outcome) -> list[float]:
    if outcome.failures or not outcome.latencies:
        raise BenchFailed(f"{outcome.failures} of the requests failed: {outcome.statuses}")
    return outcome.latencies


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m bench.three_nodes", description=__doc__)
    parser.add_argument("--systems", nargs="+", choices=list(CLUSTERS), default=list(CLUSTERS))
    parser.add_argument("--service", choices=("python", "typescript"), default="python")
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument(
        "--requests", type=int, default=300, help="of the latency measurement, per node"
    )
    parser.add_argument(
        "--seconds", type=float, default=8.0, help="duration of a throughput load; 0: none"
    )
    parser.add_argument(
        "--kills", type=int, default=3, help="kill -9 of the busiest node, per round"
    )
    parser.add_argument("--moves", type=int, default=6, help="leadership transfers per round")
    return parser.parse_args()


if __name__ == "__main__":
    sys.exit(main())
