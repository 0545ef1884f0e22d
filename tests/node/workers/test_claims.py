"""A new leader gives workers a moment to claim the steps that they are running."""

import asyncio
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec.structs import replace

from perdure.core.clock import SystemClock
from perdure.node.workers import workers as workers_module
from perdure.node.workers.connections import WorkerInfo
from perdure.node.workers.workers import Workers


def test_wait_for_claims_starts_once_workers_can_connect(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workers_module, "CLAIMS_WAIT_MS", 1)

    async def scenario() -> None:
        workers, is_over = Workers(Mock(), Mock(), SystemClock(), 1), asyncio.Event()
        workers.subscribe(Mock(), is_over.set)
        await asyncio.sleep(0.02)
        assert not is_over.is_set()
        workers.on_listening()
        async with asyncio.timeout(30):
            await is_over.wait()

    asyncio.run(scenario())


@pytest.mark.parametrize("is_lost_while_asked", [False, True])
@pytest.mark.parametrize("has_said_goodbye", [False, True])
def test_new_leader_waits_for_a_worker_that_has_just_lost_its_connection(
    has_said_goodbye: bool, is_lost_while_asked: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario() -> None:
        workers, is_over = Workers(Mock(), Mock(), SystemClock(), 1), asyncio.Event()
        workers.processes = processes = Mock()
        departed = [] if is_lost_while_asked else ["lost"]
        processes.all.return_value, processes.departed.return_value = [Mock()], departed
        processes.find.return_value, processes.has_capacity.return_value = None, False
        processes.has_said_goodbye.return_value = has_said_goodbye
        processes.is_presumed_dead.return_value = False
        # the other worker answers immediately
        monkeypatch.setattr(
            workers, "_request_claims", AsyncMock(side_effect=lambda *_: departed.append("lost"))
        )
        monkeypatch.setattr(workers_module, "CLAIMS_WAIT_MS", 0)
        workers.on_listening()
        monkeypatch.setattr(workers_module, "CLAIMS_WAIT_MS", 600_000)
        workers.subscribe(Mock(), is_over.set)
        for _ in range(100):
            await asyncio.sleep(0)
        assert is_over.is_set() is has_said_goodbye
        workers.close()

    asyncio.run(scenario())


@pytest.mark.parametrize("is_connected", [False, True])
@pytest.mark.parametrize(
    ("is_supervised", "is_dead", "waits"),
    [(True, True, False), (True, False, True), (False, True, True)],
)
def test_new_leader_does_not_wait_for_the_supervised_workers_of_a_dead_node(
    is_connected: bool,
    is_supervised: bool,
    is_dead: bool,
    waits: bool,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    own = WorkerInfo(id="own", machine="m", pid=1, deployment="d", caller="", since_ms=0)
    silent = replace(own, id="silent", is_relayed=True, is_reserve=is_supervised, relay_node=2)

    async def ask(id: str, _: object) -> None:
        if id == "silent":
            await asyncio.Event().wait()

    async def scenario() -> None:
        workers, is_over = Workers(Mock(), Mock(), SystemClock(), 1), asyncio.Event()
        workers.processes = processes = Mock(find={"own": own, "silent": silent}.get)
        processes.all.return_value = [own, silent] if is_connected else [own]
        processes.departed.return_value = [] if is_connected else ["silent"]
        processes.has_capacity.return_value = processes.has_said_goodbye.return_value = False
        processes.is_presumed_dead.return_value = False
        workers.is_node_dead = lambda node: is_dead and node == 2
        monkeypatch.setattr(workers, "_request_claims", ask)
        monkeypatch.setattr(workers_module, "CLAIMS_WAIT_MS", 0)
        workers.on_listening()
        monkeypatch.setattr(workers_module, "CLAIMS_WAIT_MS", 600_000)
        workers.subscribe(Mock(), is_over.set)
        for _ in range(100):
            await asyncio.sleep(0)
        assert is_over.is_set() is not waits
        workers.close()

    asyncio.run(scenario())
