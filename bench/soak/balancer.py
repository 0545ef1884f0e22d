"""A TCP load balancer for real clients, which works like a Kubernetes Service."""

import asyncio
import random
from collections import Counter
from contextlib import closing, suppress

from tests.system.namespaces.switch import pipe
from tests.system.process.calls import NoResponse, request
from tests.system.process.driver import pause

from bench.soak.timeline import Timeline

_CHECK_SECONDS = 3.0  # both the interval and the timeout


class TcpBalancer:
    """Forwards each connection to a ready node, where it stays even if the node becomes unready."""

    def __init__(self, names: dict[int, str], timeline: Timeline) -> None:
        self._names = names  # of the nodes, by port
        self._timeline = timeline
        self.connections = Counter[int]()
        """The number of connections that clients haven't closed yet, by the node's port."""
        self._is_ready = dict.fromkeys(names, True)
        self._tasks = set[asyncio.Task[None]]()  # The event loop has only weak references.

    def are_all_ready(self) -> bool:
        return all(self._is_ready.values())

    async def check_readiness(self, done: asyncio.Event) -> None:
        await asyncio.gather(*(self._follow(port, done) for port in self._is_ready))

    async def forward(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._tasks.add(task := asyncio.current_task())
        task.add_done_callback(self._tasks.discard)
        # asyncio would log the cancellation at the end of the run as an error.
        with closing(writer), suppress(OSError, asyncio.CancelledError):
            is_alone = len(self._is_ready) == 1  # Clients would connect to such a node directly.
            if ports := [port for port, is_ready in self._is_ready.items() if is_ready or is_alone]:
                port = random.choice(ports)
                node_reader, node_writer = await asyncio.open_connection("127.0.0.1", port)
                with closing(node_writer):
                    requests = self._forward_requests(port, reader, node_writer)
                    await asyncio.gather(requests, pipe(node_reader, writer))

    async def _forward_requests(
        self, port: int, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self.connections[port] += 1
        try:
            await pipe(reader, writer)
        finally:
            self.connections[port] -= 1

    async def _follow(self, port: int, done: asyncio.Event) -> None:
        while not done.is_set():
            try:
                async with asyncio.timeout(_CHECK_SECONDS):
                    response = await request(port, "GET", "/ready")
                problem = "" if response.status == 200 else repr(response.body)
            except (NoResponse, TimeoutError) as error:
                problem = repr(error)
            if self._is_ready[port] != (is_ready := not problem):
                self._is_ready[port] = is_ready
                state = "ready" if is_ready else f"not ready: {problem}"
                self._timeline.note(f"{self._names[port]} is {state}", is_printed=False)
            await pause(done, _CHECK_SECONDS)
