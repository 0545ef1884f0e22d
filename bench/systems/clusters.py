"""Clusters of three nodes on this machine: perdure and the reference server, configured alike.

Both keep two copies of every record, run each partition on two nodes, and have the same number of
partitions. One service runs beside them, and all nodes call it. No object store is configured, so
logs aren't trimmed during a measurement.
"""

import json
import time
import urllib.request
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import ClassVar

from tests.support.cluster import Cluster, ClusterNode

from bench.processes import READY_SECONDS, BenchFailed, Process
from bench.systems.restate_sdk import reference_binary, start_service

NODES = 3
PARTITIONS = 12
REPLICATION = 2
# Both systems have stable leaders within this time after all nodes have started.
_SETTLED_SECONDS = 60.0
_STABLE_SECONDS = 3.0
# perdure balances leaderships ten seconds after a start. Until then, a node may lead no partition.
_BALANCED_SECONDS = 12.0
_POLL_SECONDS = 0.05


class Node:
    """One process of a cluster. It keeps its ports and its directory across restarts."""

    def __init__(self, server: ClusterNode) -> None:
        self.server = server
        self.name, self.fabric = server.node_name, server.address
        self.fabric_port = int(self.fabric.rpartition(":")[2])
        self.port, self.admin_port = server.ingress_port, server.admin_port
        self.process: Process | None = None

    def kill(self) -> None:
        """Kills the process and all its children with SIGKILL."""
        assert self.process is not None
        self.process.kill()
        self.process = None


class SdkCluster(ABC):
    """Three nodes, and the service of ``bench/service.py`` or of ``bench/apps/service.mjs``."""

    name: ClassVar[str]

    def __init__(self, folder: Path, language: str = "python") -> None:
        folder.mkdir(parents=True, exist_ok=True)
        self.folder = folder
        self.language = language
        copies = {
            "PERDURE_CLUSTER__REPLICATION": str(REPLICATION),
            "PERDURE_CLUSTER__PARTITION_REPLICAS": str(REPLICATION),
        }
        # Restate's server uses only the nodes' names, ports and folders.
        self.nodes = [Node(server) for server in configure_nodes(folder, copies)]
        self._service: Process | None = None

    @property
    def ingresses(self) -> list[tuple[str, int]]:
        return [("127.0.0.1", node.port) for node in self.nodes]

    @staticmethod
    def install() -> None:
        """Installs missing software; needs a network."""
        return

    @abstractmethod
    def command(self, node: Node) -> tuple[list[str], dict[str, str]]:
        """Returns the command that starts a node, and its environment."""

    @abstractmethod
    def count_led(self, node: Node) -> int:
        """Returns the number of partitions that a running node leads, from its metrics."""

    def launch(self) -> None:
        """Starts the service and all nodes. Returns when each node serves calls, and leaderships
        have settled for good."""
        self._service, port = start_service(self.language, self.folder)
        for node in self.nodes:
            self.start(node)
        for node in self.nodes:
            self.wait_healthy(node)
        _wait_until(
            partial(self._register, f"http://127.0.0.1:{port}"), f"{self.name}: registration"
        )
        for node in self.nodes:
            _wait_until(partial(_responds, node), f"{self.name}: first call at {node.name}")
        self.wait_settled(_BALANCED_SECONDS)

    def start(self, node: Node) -> None:
        """Starts a node's process. ``wait_healthy`` waits until it serves."""
        command, env = self.command(node)
        node.process = Process(command, env, self.folder / f"{self.name}-{node.name}.log")

    def wait_healthy(self, node: Node) -> None:
        """Waits until a node serves ingress."""
        assert node.process is not None
        node.process.wait_healthy(f"http://127.0.0.1:{node.port}/restate/health", node.port)

    def wait_settled(self, stable_seconds: float = _STABLE_SECONDS) -> dict[str, int]:
        """Waits until every partition has a leader and no leadership has changed for so long.

        Returns the number of partitions that each node leads.
        """
        deadline = time.monotonic() + _SETTLED_SECONDS
        counts, stable_since = dict[str, int](), time.monotonic()
        while (
            sum(counts.values()) != PARTITIONS or time.monotonic() - stable_since < stable_seconds
        ):
            found = {node.name: self.count_led(node) for node in self.nodes if node.process}
            if found != counts:
                counts, stable_since = found, time.monotonic()
            if time.monotonic() > deadline:
                raise BenchFailed(
                    f"{self.name}: leadership doesn't settle; partitions led: {counts}"
                )
            time.sleep(_POLL_SECONDS)
        return counts

    def busiest(self) -> Node:
        """Returns the node that leads most partitions."""
        led = self.wait_settled()
        return max(self.nodes, key=lambda node: led.get(node.name, 0))

    def transfer_leadership(self, partition: int) -> bool:
        """Transfers a partition's leadership to another node.

        Returns when the other node leads; False if none can, or if the system has no such command.
        """
        return False

    def cpu_seconds(self) -> float:
        return sum(node.process.cpu_seconds() for node in self.nodes if node.process)

    def memory_bytes(self) -> int:
        return sum(node.process.memory_bytes() for node in self.nodes if node.process)

    def stop(self) -> None:
        """Kills the service and all nodes at once."""
        for process in (*(node.process for node in self.nodes), self._service):
            if process is not None:
                process.kill()

    def _register(self, uri: str) -> bool:
        body = json.dumps({"uri": uri}).encode()
        return _fetch(f"http://127.0.0.1:{self.nodes[0].admin_port}/deployments", body) is not None


class PerdureCluster(SdkCluster):
    name = "perdure"

    def command(self, node: Node) -> tuple[list[str], dict[str, str]]:
        return list(node.server.command), node.server.environment

    def count_led(self, node: Node) -> int:
        lines = _metrics(node.server.own_port, "perdure_partition_is_leading{")
        return sum(line.endswith(" 1.0") for line in lines)

    def transfer_leadership(self, partition: int) -> bool:
        url = f"http://127.0.0.1:{self.nodes[0].admin_port}/perdure/partitions/{partition}"
        row = json.loads(_fetch(url) or b"{}")
        others = [each["node"] for each in row["replicas"] if each["node"] != row["leader"]]
        return bool(others) and _fetch(f"{url}/lead?to={others[0]}", method="PATCH") is not None


class ReferenceCluster(SdkCluster):
    name = "reference"

    @staticmethod
    def install() -> None:
        reference_binary()

    def command(self, node: Node) -> tuple[list[str], dict[str, str]]:
        addresses = json.dumps([f"http://{each.fabric}" for each in self.nodes])
        env = {
            "RESTATE_DISABLE_TELEMETRY": "true",
            "RESTATE_LISTEN_MODE": "tcp",
            "RESTATE_CLUSTER_NAME": "bench",
            "RESTATE_NODE_NAME": node.name,
            "RESTATE_AUTO_PROVISION": "true" if node is self.nodes[0] else "false",
            "RESTATE_DEFAULT_REPLICATION": str(REPLICATION),
            "RESTATE_DEFAULT_NUM_PARTITIONS": str(PARTITIONS),
            "RESTATE_METADATA_CLIENT__ADDRESSES": addresses,
            "RESTATE_BIND_ADDRESS": node.fabric,
            "RESTATE_ADVERTISED_ADDRESS": f"http://{node.fabric}",
            "RESTATE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{node.port}",
            "RESTATE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{node.admin_port}",
        }
        return [str(reference_binary()), "--base-dir", str(node.server.base_dir)], env

    def count_led(self, node: Node) -> int:
        lines = _metrics(node.fabric_port, "restate_num_active_partition_leaders{")
        return sum(round(float(line.rpartition(" ")[2])) for line in lines)


CLUSTERS: dict[str, type[SdkCluster]] = {
    kind.name: kind for kind in (PerdureCluster, ReferenceCluster)
}


def configure_nodes(folder: Path, settings: Mapping[str, str]) -> list[ClusterNode]:
    """Returns the commands and ports of three nodes, with their data under ``folder/data``."""
    # As on several machines, the connections between nodes are encrypted.
    secret = folder / "secret"
    secret.write_text("a secret of benchmarks alone")
    settings = {
        "PERDURE_CLUSTER__SECRET_FILE": str(secret),
        "PERDURE_LOG_FORMAT": "pretty",  # the default, which the tests' clusters change
        **settings,
    }
    return Cluster(folder / "data", settings, node_count=NODES, partition_count=PARTITIONS).nodes


def _responds(node: Node) -> bool:
    return _fetch(f"http://127.0.0.1:{node.port}/Bench/steps", b"1") == b"1"


def _fetch(url: str, body: bytes | None = None, method: str | None = None) -> bytes | None:
    """Returns the body of a successful response, else None."""
    headers = {"content-type": "application/json", "accept": "application/json"}
    request = urllib.request.Request(url, body, headers, method=method)
    try:
        with urllib.request.urlopen(request, timeout=10) as response:
            return bytes(response.read())
    except OSError:
        return None


def _metrics(port: int, name: str) -> list[str]:
    text = _fetch(f"http://127.0.0.1:{port}/metrics") or b""
    return [line for line in text.decode().splitlines() if line.startswith(name)]


def _wait_until(condition: Callable[[], bool], what: str) -> None:
    deadline = time.monotonic() + READY_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise BenchFailed(f"{what} failed for {READY_SECONDS:.0f} s")
        time.sleep(_POLL_SECONDS)
