"""Three nodes that back up to the benchmark's store, behind the interface of a single one."""

import json
import time

from tests.support.ports import free_port

from bench.backup.node import Node, Run
from bench.processes import BenchFailed, Process
from bench.systems.clusters import free_pair
from bench.systems.restate_sdk import node_command

_NAMES = ("ash", "birch", "cedar")


class Cluster(Node):
    """Each node has one worker. Requests go to a node that isn't the controller."""

    def __init__(self, run: Run, *options: str) -> None:
        super().__init__(run, *options)
        self._addresses = {name: f"127.0.0.1:{free_pair()}" for name in _NAMES}
        self._ports = {name: (free_port(), free_port(), free_port()) for name in _NAMES}
        self._running: dict[str, Process] = {}
        (self.folder / "secret").write_text("a secret of benchmarks alone")

    def start(self) -> None:
        self._running = {name: self._spawn(name) for name in _NAMES}
        self.measured = list(self._running.values())
        for name, process in self._running.items():
            self._talk_to(name)
            process.wait_healthy(f"http://127.0.0.1:{self.port}/ready", self.port)
        self.wait_first_result()
        controller = self._find_controller()
        self._talk_to(next(name for name in _NAMES if name != controller))

    def kill_controller(self) -> None:
        process = self._running.pop(self._find_controller())
        self.measured.remove(process)
        process.kill()

    def wait_balanced(self) -> None:
        """Waits until all nodes lead partitions, so that a mark involves all of them."""
        for _ in range(120):
            nodes = json.loads(self.administer("GET", "/perdure/nodes"))["nodes"]
            if max(each["leads"] for each in nodes) - min(each["leads"] for each in nodes) <= 1:
                return
            time.sleep(0.5)
        raise BenchFailed("the leaders weren't balanced within a minute")

    def _find_controller(self) -> str:
        nodes = json.loads(self.administer("GET", "/perdure/nodes"))["nodes"]
        return str(min(nodes, key=lambda each: each["id"])["name"])

    def _talk_to(self, name: str) -> None:
        self.port, self.admin_port, self.node_port = self._ports[name]

    def _spawn(self, name: str) -> Process:
        environment = {
            "PERDURE_NODE_NAME": name,
            "PERDURE_ADMIN__ACCESS": "open",
            "PERDURE_CLUSTER__MEMBERS": ", ".join(map("=".join, self._addresses.items())),
            "PERDURE_CLUSTER__BIND_ADDRESS": self._addresses[name],
            "PERDURE_CLUSTER__SECRET_FILE": str(self.folder / "secret"),
        }
        data = self.folder / "data" / name
        command, addresses = node_command(["server", *self._arguments()], data, self._ports[name])
        return Process(
            command, self.environment | addresses | environment, self.folder / f"{name}.log"
        )
