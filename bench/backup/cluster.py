"""Three nodes that back up to the benchmark's store, behind the interface of a single one."""

import json
import time

from bench.backup.node import Node, Run
from bench.processes import BenchFailed, Process
from bench.systems.clusters import configure_nodes


class Cluster(Node):
    """Each node has one worker. Requests go to a node that isn't the controller."""

    def __init__(self, run: Run, *options: str) -> None:
        super().__init__(run, *options)
        self._nodes = {node.name: node for node in configure_nodes(self.folder, {})}
        self._running: dict[str, Process] = {}

    def start(self) -> None:
        self._running = {name: self.spawn_node(node) for name, node in self._nodes.items()}
        self.measured = list(self._running.values())
        for name, process in self._running.items():
            self.talk_to(self._nodes[name])
            process.wait_healthy(f"http://127.0.0.1:{self.port}/ready", self.port)
        self.wait_first_result()
        controller = self._find_controller()
        self.talk_to(next(node for name, node in self._nodes.items() if name != controller))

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
