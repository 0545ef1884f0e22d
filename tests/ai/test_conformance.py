"""The suite that pydantic-ai ships for durable engines, run from the installed package.

Its agents run on the durable loop. A simulated server can continue a journal from any place.
"""

from collections.abc import Collection, Sequence
from typing import Any

import pytest
from pydantic_ai import Agent
from pydantic_ai.durable_exec.conformance import DurableEngineSuite, EngineRun
from tests.sdk.simulated_server import SimulatedServer

from perdure import Retry
from perdure.ai.pydantic_ai import Durable
from perdure.proto.frames import MessageType
from perdure.sdk.protocol import wire
from perdure.sdk.runtime.handler_attempt import HandlerAttempt

Journal = Sequence[tuple[int, bytes]]
_STEP_RESULT = 0x8011


class Engine:
    """Runs agents in invocations of a simulated server, and keeps their journals."""

    name = "perdure"

    def __init__(self) -> None:
        self._runs: list[tuple[Agent[None, str], str, Journal]] = []

    def durability(self) -> Durable[None]:
        return Durable(retry=Retry(tries=1))

    async def run(self, agent: Agent[None, str], prompt: str) -> EngineRun:
        return await self._run(agent, prompt, [])

    async def recover(self, run: EngineRun, *, after: int | None = None) -> EngineRun:
        agent, prompt, journal = self._runs[int(run.id)]
        results = [at for at, (kind, _) in enumerate(journal) if kind == _STEP_RESULT]
        end = len(journal) if after is None else results[after]
        return await self._run(agent, prompt, journal[:end])

    async def _run(self, agent: Agent[None, str], prompt: str, journal: Journal) -> EngineRun:
        outcomes = list[str | BaseException]()

        async def main(attempt: HandlerAttempt) -> bytes:
            try:
                outcomes.append((await agent.run(prompt)).output)
            except Exception as error:
                outcomes.append(error)
            return b""

        server = SimulatedServer(main, seed=1, cut=0, close=0)
        server.journal += journal
        await server.run_on_loop()
        entries = [entry for entry in server.journal[1:] if entry[0] != MessageType.OUTPUT_COMMAND]
        self._runs.append((agent, prompt, entries))
        run = EngineRun(str(len(self._runs) - 1), outcomes[-1])
        names = dict[int, str]()
        for kind, payload in entries:
            fields: dict[int, Any] = dict(wire.fields(payload))
            if kind == MessageType.RUN_COMMAND:
                names[fields[11]] = fields[12].decode()
            elif kind == _STEP_RESULT:
                is_failed = 6 in fields or b'{"error":' in fields[5]
                (run.failed if is_failed else run.units).append(names[fields[1]])
        return run


class TestPerdure(DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self) -> str:
        return "asyncio"

    @pytest.fixture
    def engine(self) -> Engine:
        return Engine()

    @pytest.fixture(autouse=True)
    def without_gaps(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setenv("PYDANTIC_AI_REQUIRE_CONFORMANCE_EXTRAS", "1")

    def marks(self, name: str) -> Collection[pytest.MarkDecorator]:
        return [pytest.mark.slow]
