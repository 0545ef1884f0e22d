"""One address for all nodes, which works like a Kubernetes Service.

As with kube-proxy, the kernel translates the address and nothing relays the connection. So a client
talks to the node's own TCP stack, and nobody closes a connection to a machine that has gone.
"""

import asyncio
import subprocess
from collections import Counter
from collections.abc import Sequence

from tests.support.calls import NoResponse, request
from tests.system.chaos.cluster_view import INGRESS
from tests.system.namespaces.machine import Container
from tests.system.namespaces.switch import GATEWAY_ADDRESS
from tests.system.process.driver import pause

from bench.soak.timeline import Timeline

TOOLS = ("nft", "ss")
# Nothing listens here, so connections are refused while no node is ready.
URL = f"http://{GATEWAY_ADDRESS}:{INGRESS}"
# The readiness probe of deploy/kubernetes. With a stricter one, packet loss can remove every node.
_PERIOD_SECONDS, _TIMEOUT_SECONDS, _FAILURE_THRESHOLD = 2, 5, 2


class Balancer:
    """Sends each connection to a ready node, where it stays even if the node becomes unready.

    It must be created in the gateway's network namespace, and works only for clients there.
    """

    def __init__(self, nodes: Sequence[Container], timeline: Timeline) -> None:
        self._nodes = nodes
        self._timeline = timeline
        self._unready = set[str]()
        self._failures = Counter[str]()  # consecutive failed probes, by node
        self._route()

    def are_all_ready(self) -> bool:
        return not self._failures.total()

    async def check_readiness(self, done: asyncio.Event) -> None:
        await asyncio.gather(*(self._follow(node, done) for node in self._nodes))

    async def _follow(self, node: Container, done: asyncio.Event) -> None:
        while not done.is_set():
            try:
                async with asyncio.timeout(_TIMEOUT_SECONDS):
                    response = await request(node.ports[INGRESS], "GET", "/ready")
                problem = "" if response.status == 200 else repr(response.body)
            except (NoResponse, TimeoutError) as error:
                problem = repr(error)
            self._failures[node.name] = self._failures[node.name] + 1 if problem else 0
            if (node.name in self._unready) != (self._failures[node.name] >= _FAILURE_THRESHOLD):
                self._unready ^= {node.name}
                self._route()
                state = f"not ready: {problem}" if problem else "ready"
                self._timeline.note(f"{node.name} is {state}", is_printed=False)
            await pause(done, _PERIOD_SECONDS)

    def _route(self) -> None:
        is_alone = len(self._nodes) == 1  # Clients would connect to such a node directly.
        ready = [node for node in self._nodes if is_alone or node.name not in self._unready]
        script = [
            "add table ip service",
            "add chain ip service output { type nat hook output priority -100; }",
            "flush chain ip service output",
            # Without any rule that needs them, the kernel would forget the open connections.
            "add rule ip service output ct state new counter",
        ]
        if ready:
            choices = ", ".join(f"{number} : {node.address}" for number, node in enumerate(ready))
            script.append(
                f"add rule ip service output ip daddr {GATEWAY_ADDRESS} tcp dport {INGRESS} "
                f"dnat to numgen random mod {len(ready)} map {{ {choices} }}"
            )
        subprocess.run(["nft", "--file", "-"], input="\n".join(script), text=True, check=True)


def count_client_connections(node: Container) -> int:
    """Returns how many connections to a node's ingress its clients haven't closed yet."""
    sockets = ["state", "established", "sport", f":{INGRESS}", "dst", GATEWAY_ADDRESS]
    command = ["nsenter", f"--net={node.network}", "ss", "--no-header", "--tcp", "--numeric"]
    listed = subprocess.run([*command, *sockets], capture_output=True, check=True)
    return len(listed.stdout.splitlines())
