"""``make cluster-demo``: a three-node cluster keeps selling while two nodes are killed in turn.

Starts a cluster of three perdure processes, and a service that uses Restate's unmodified SDK.
Clients call all three nodes. If a node doesn't respond, the client retries on the next node with
the same idempotency key.

The demo kills the node that leads the most partitions, waits for it to recover, and then kills
another. Finally, it compares the responses with the service's steps and the tills' counts, and
exits with code 1 if they don't match.
"""

import argparse
import http.client
import json
import random
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from examples.processes import (
    BOLD,
    CYAN,
    GREEN,
    RED,
    YELLOW,
    Broken,
    Timeline,
    free_port,
    post,
    request,
    spawn,
    stop,
    wait_until,
)

NAMES = ("node-1", "node-2", "node-3")
CLIENTS = 6
PAUSE_S = 3.0
# These are below the ephemeral port range, so a restarted node's ports are still free.
PORTS = range(20_000, 32_000)
# A client gives up after this long without a response, which counts as an error.
CALL_TIMEOUT_S = 60.0
RETRY_PAUSE_S = 0.05


class Node:
    """A perdure process that can be killed and restarted with the same ports and directory."""

    def __init__(self, name: str, base: int, directory: Path) -> None:
        """Uses five ports, starting at ``base``: cluster, metadata, ingress, admin and metrics."""
        self.name = name
        self.address = f"127.0.0.1:{base}"
        self.ingress_port = base + 2
        self.ingress, self.admin, self._own = (f"127.0.0.1:{base + n}" for n in (2, 3, 4))
        self._directory = directory
        self.process: subprocess.Popen[bytes] | None = None

    def start(self, members: str) -> None:
        command = [sys.executable, "-m", "perdure", "server"]
        command += ["--base-dir", str(self._directory / "data"), "--node-name", self.name]
        command += ["--ingress-address", self.ingress, "--admin-address", self.admin]
        command += ["--bind-address", self._own]
        settings = {
            "PERDURE_CLUSTER__MEMBERS": members,
            "PERDURE_CLUSTER__BIND_ADDRESS": self.address,
        }
        self.process = spawn(command, self._directory / f"{self.name}.log", settings)

    def is_serving(self) -> bool:
        try:
            urls = (f"http://{self.ingress}/perdure/health", f"http://{self.admin}/health")
            return all(request(url)[0] == 200 for url in urls)
        except OSError:
            return False

    def led_partitions(self) -> list[bool]:
        """Returns for each partition whether this node leads it."""
        _, metrics = request(f"http://{self._own}/metrics")
        lines = metrics.decode().splitlines()
        values = [line for line in lines if line.startswith("perdure_partition_is_leading{")]
        return [line.endswith(" 1.0") for line in values]

    def is_log_replicated(self) -> bool:
        """Returns True if new records of each partition are stored on all nodes."""
        _, response = request(f"http://{self.admin}/perdure/cluster")
        return all(len(row["nodeset"]) == len(NAMES) for row in json.loads(response)["partitions"])

    def kill(self) -> None:
        assert self.process is not None
        self.process.send_signal(signal.SIGKILL)
        self.process.wait()


class Cluster:
    """Three nodes with the same ``cluster.members``."""

    def __init__(self, directory: Path) -> None:
        base = free_ports(5 * len(NAMES))
        self.nodes = [Node(name, base + 5 * n, directory) for n, name in enumerate(NAMES)]
        self._members = ", ".join(f"{node.name}={node.address}" for node in self.nodes)

    def start(self, *nodes: Node) -> float:
        """Starts these nodes and returns how many seconds they took to become ready."""
        began = time.monotonic()
        for node in nodes:
            node.start(self._members)
        for node in nodes:
            wait_until(node.is_serving, f"{node.name} serves", node.process)
        return time.monotonic() - began

    def wait_for_leaders(self) -> list[int]:
        """Waits until each partition has a leader and stores its log on all nodes.

        Before that, killing a node could stop the cluster. Returns how many partitions each leads.
        """

        def find_settled() -> list[int]:
            led_partitions = [node.led_partitions() for node in self.nodes]
            is_settled = all(sum(leaders) == 1 for leaders in zip(*led_partitions, strict=True))
            if not is_settled or not self.nodes[0].is_log_replicated():
                return []
            return [sum(one) for one in led_partitions]

        return wait_until(find_settled, "each partition has a leader")

    def stop(self) -> None:
        for node in self.nodes:
            if node.process is not None and node.process.poll() is None:
                node.process.send_signal(signal.SIGINT)
        for node in self.nodes:
            stop(node.process)


@dataclass
class Call:
    """A sale, from its first request to the response. Times are in seconds."""

    began: float
    ended: float
    attempts: int


@dataclass
class Load:
    """Clients in threads. Each uses one node until that fails, then the next one."""

    cluster: Cluster
    calls: dict[str, Call] = field(default_factory=dict[str, Call])
    errors: list[str] = field(default_factory=list[str])
    _latest_calls: list[float] = field(default_factory=lambda: [0.0] * CLIENTS)
    _is_stopping: threading.Event = field(default_factory=threading.Event)
    _threads: list[threading.Thread] = field(default_factory=list[threading.Thread])

    def start(self) -> None:
        for number in range(CLIENTS):
            thread = threading.Thread(target=self._sell, args=(number,), daemon=True)
            self._threads.append(thread)
            thread.start()

    def stop(self) -> None:
        """Waits for the last response of each client."""
        self._is_stopping.set()
        for thread in self._threads:
            thread.join()

    def wait_for_responses(self, since: float) -> float:
        """Waits until each client has a response to a call that it began after ``since``.

        Returns the longest time that a client waited for a response since then.
        """
        wait_until(
            lambda: self.errors or all(began > since for began in self._latest_calls),
            "each client gets responses again",
        )
        calls = [call for call in self.calls.copy().values() if call.ended > since]
        return max((call.ended - call.began for call in calls), default=0.0)

    def _sell(self, number: int) -> None:
        nodes = self.cluster.nodes
        node, count = number % len(nodes), 0
        while not self._is_stopping.is_set():
            sale, began, attempts = f"{number}-{count}", time.monotonic(), 1
            count += 1
            while (failure := try_sale(nodes[node], sale)) is not None:
                if time.monotonic() - began > CALL_TIMEOUT_S or not failure.is_retriable:
                    self.errors.append(f"sale {sale}: {failure.text}")
                    return
                node, attempts = (node + 1) % len(nodes), attempts + 1
                time.sleep(RETRY_PAUSE_S)
            self.calls[sale] = Call(began, time.monotonic(), attempts)
            self._latest_calls[number] = began


@dataclass(frozen=True)
class Failure:
    """A failed request. It is retriable if the node is down or asks the client to retry."""

    text: str
    is_retriable: bool


def try_sale(node: Node, sale: str) -> Failure | None:
    """Sends one request with the sale as its idempotency key. Returns None on success."""
    connection = http.client.HTTPConnection("127.0.0.1", node.ingress_port, timeout=CALL_TIMEOUT_S)
    headers = {"content-type": "application/json", "idempotency-key": sale}
    try:
        connection.request("POST", "/Sales/sell", json.dumps(sale), headers)
        response = connection.getresponse()
        body = response.read()
    except (OSError, http.client.HTTPException) as error:
        return Failure(f"{node.name}: {error!r}", is_retriable=True)
    finally:
        connection.close()
    if response.status == 200 and json.loads(body) == f"sold {sale}":
        return None
    text = f"{node.name} responds with {response.status}: {body.decode(errors='replace')}"
    return Failure(text, is_retriable=response.status == 503)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m examples.cluster_demo", description=__doc__)
    parser.add_argument("--directory", type=Path, help="keep data and logs in this directory")
    kept: Path | None = parser.parse_args().directory
    if kept is not None:
        kept.mkdir(parents=True, exist_ok=True)
        return run(kept.resolve())
    with tempfile.TemporaryDirectory(prefix="perdure-cluster-") as directory:
        return run(Path(directory))


def run(directory: Path) -> int:
    """Runs the demo, and stops all child processes at the end."""
    timeline = Timeline()
    cluster = Cluster(directory)
    steps = directory / "steps.log"
    steps.unlink(missing_ok=True)
    port = free_port(9080)
    service: subprocess.Popen[bytes] | None = None
    print(f"\n  {timeline.paint('A three-node cluster that survives kill -9', BOLD)}\n")
    try:
        command = [sys.executable, "-m", "examples.python.sales"]
        environment = {"PORT": str(port), "STEPS_FILE": str(steps)}
        service = spawn(command, directory / "service.log", environment)
        load = play(timeline, cluster, f"http://127.0.0.1:{port}")
        check(timeline, cluster, load, steps.read_text().splitlines())
    except Broken as broken:
        timeline.show(f"BROKEN: {broken}", RED)
        return 1
    finally:
        cluster.stop()
        stop(service)
    print(f"\n  {timeline.paint('All checks passed.', BOLD)} See examples/python/sales.py.\n")
    return 0


def play(timeline: Timeline, cluster: Cluster, service: str) -> Load:
    """Starts the cluster and the clients, then kills and restarts two nodes in turn."""
    timeline.show("three nodes start", detail=", ".join(node.ingress for node in cluster.nodes))
    formed = cluster.start(*cluster.nodes)
    timeline.show("the cluster has formed", GREEN, f"in {formed:.1f} s")
    wait_until(lambda: try_register(cluster.nodes[0], service), "the service is registered")
    for node in cluster.nodes:
        wait_until(partial(is_known, node), f"{node.name} knows the service")
    show_leaders(timeline, cluster)
    load = Load(cluster)
    load.start()
    timeline.show(f"{CLIENTS} clients send sales to all three nodes", CYAN)
    killed: list[Node] = []
    for _ in range(2):
        time.sleep(PAUSE_S)
        killed.append(kill_leader(timeline, cluster, load, killed))
    time.sleep(PAUSE_S)
    load.stop()
    timeline.show("all clients have finished", CYAN)
    return load


def kill_leader(
    timeline: Timeline, cluster: Cluster, load: Load, killed_before: list[Node]
) -> Node:
    """Kills and restarts the node with the most leaders, skipping nodes killed earlier."""
    counts = show_leaders(timeline, cluster)
    ranked = sorted(zip(counts, cluster.nodes, strict=True), key=lambda pair: -pair[0])
    node = next(node for _, node in ranked if node not in killed_before)
    sold = len(load.calls)
    killed = time.monotonic()
    node.kill()
    timeline.show(f"{node.name} is killed with SIGKILL", RED, f"after {sold:,} sales")
    pause = load.wait_for_responses(killed)
    time.sleep(PAUSE_S)
    sold_without = len(load.calls) - sold
    timeline.show(
        f"the other nodes keep selling; no client waited longer than {pause:.2f} s",
        YELLOW,
        f"{sold_without:,} sales without {node.name}",
    )
    took = cluster.start(node)
    timeline.show(f"{node.name} is back", GREEN, f"ready in {took:.1f} s")
    return node


def show_leaders(timeline: Timeline, cluster: Cluster) -> list[int]:
    counts = cluster.wait_for_leaders()
    text = ", ".join(
        f"{node.name} {count}" for node, count in zip(cluster.nodes, counts, strict=True)
    )
    timeline.show("each partition has a leader", detail=f"partitions per node: {text}")
    return counts


def check(timeline: Timeline, cluster: Cluster, load: Load, lines: list[str]) -> None:
    """Compares the responses with the steps of the service and the counts of the tills.

    Raises:
        Broken: they don't match.
    """
    timings = sorted(call.ended - call.began for call in load.calls.values())
    if not timings:
        raise Broken(f"nothing was sold: {load.errors}")
    repeated, ran_again = count_repeated(lines)
    lost = [sale for sale in load.calls if f"seen {sale} ship" not in set(lines)]
    sold = Counter(sale.partition("-")[0] for sale in load.calls)
    counted = {key: post(f"http://{cluster.nodes[0].ingress}/Till/{key}/add", 0) for key in sold}
    findings = [
        (len(load.errors), "errors for clients"),
        (len(lost), "acknowledged sales lost"),
        (repeated, "recorded steps that ran again"),
        (sum(abs(counted[key] - sold[key]) for key in sold), "sales miscounted by a till"),
    ]
    retries = sum(call.attempts - 1 for call in load.calls.values())
    median_ms = timings[len(timings) // 2] * 1000
    print(
        f"\n  {len(load.calls):,} sales were acknowledged, with {retries} retried requests. The "
        f"median took {median_ms:.0f} ms, the slowest {timings[-1]:.2f} s.\n"
        f"  {ran_again} steps were interrupted before their result was recorded, and ran again.\n"
    )
    for count, text in findings:
        mark, colour = ("✗", RED) if count else ("✓", GREEN)
        print(f"    {timeline.paint(f'{mark} {count}', colour)} {text}")
    if any(count for count, _ in findings):
        raise Broken(
            ", ".join(f"{count} {text}" for count, text in findings if count)
            + (f": {load.errors[0]}" if load.errors else "")
        )


def count_repeated(lines: list[str]) -> tuple[int, int]:
    """Returns how many steps ran again after their result was recorded, and how many before."""
    ran: set[str] = set()
    seen: set[str] = set()
    repeated = ran_again = 0
    for line in lines:
        kind, _, step = line.partition(" ")
        if kind == "seen":
            seen.add(step)
        elif step in seen:
            repeated += 1
        else:
            ran_again += step in ran
            ran.add(step)
    return repeated, ran_again


def try_register(node: Node, service: str) -> bool:
    """Tries to register the service, which may not listen yet. Returns True on success."""
    status, _ = request(f"http://{node.admin}/deployments", json.dumps({"uri": service}).encode())
    return status in (200, 201)


def is_known(node: Node) -> bool:
    """Returns True once a registration made on another node has reached this node."""
    return request(f"http://{node.admin}/services/Sales")[0] == 200


def free_ports(count: int) -> int:
    """Returns the first of ``count`` consecutive free ports."""
    for _ in range(1_000):
        base = random.choice(range(PORTS.start, PORTS.stop - count))
        if all(is_free(base + n) for n in range(count)):
            return base
    raise Broken("no ports are free")


def is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


if __name__ == "__main__":
    sys.exit(main())
