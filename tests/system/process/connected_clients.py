"""Clients that call ``connected_program.py`` through every node, and check its results."""

import asyncio
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from itertools import count
from pathlib import Path

from tests.support.calls import NoResponse, post_json, request
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process.connected_program import STEPS
from tests.system.process.ledger import LedgerReader, check_steps

_CLIENTS = 6
_TRIES = 12


class Clients:
    """Calls handlers through all nodes in turn, each call until it has a result."""

    def __init__(self, nodes: Sequence[ServerProcess]) -> None:
        self._nodes = nodes
        self._numbers = count()
        self.results: dict[str, list[str]] = {}

    async def wait_known(self) -> None:
        """Waits until all nodes know the handlers. Workers share a port, so it is tried often."""

        async def statuses() -> set[int]:
            ports = [node.admin_port for node in self._nodes] * _TRIES
            return {(await request(port, "GET", "/services/Work")).status for port in ports}

        await until(statuses, lambda found: found == {200})

    async def call(self, name: str) -> None:
        while name not in self.results:
            node = self._nodes[next(self._numbers) % len(self._nodes)]
            headers = {"idempotency-key": name}
            try:
                response = await post_json(node.ingress_port, "/Work/run", name, headers)
            except NoResponse:
                await asyncio.sleep(0.05)
                continue
            assert response.status in (200, 503), response
            if response.status == 200:
                self.results[name] = response.json()

    async def call_until(self, number: int, is_over: asyncio.Event) -> None:
        for ordinal in count():
            if is_over.is_set():
                return
            await self.call(f"c{number}-{ordinal}")

    @asynccontextmanager
    async def busy(self) -> AsyncIterator[None]:
        """Calls without a pause during the block, then waits for all results."""
        is_over = asyncio.Event()
        async with asyncio.TaskGroup() as group:
            for number in range(_CLIENTS):
                group.create_task(self.call_until(number, is_over))
            yield
            is_over.set()

    async def progress(self) -> None:
        """Waits until further calls have a result."""
        wanted = len(self.results) + 2 * _CLIENTS

        async def finished() -> int:
            return len(self.results)

        await until(finished, lambda found: found >= wanted, timeout=180)


def check_results(folder: Path, clients: Clients) -> None:
    """Each call has the results of its steps, and none was executed after it was recorded."""
    reader = LedgerReader(folder / "ledger")
    facts = check_steps(reader.read_new())
    reader.close()
    assert facts.violations == []
    for name, results in clients.results.items():
        assert results == [facts.seen[name, index] for index in range(STEPS)]
