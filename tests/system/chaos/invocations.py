"""Clients that start invocations, and ask all nodes whether these have ended."""

import random
import time
from itertools import count
from typing import TYPE_CHECKING

from tests.support.calls import NoResponse, request
from tests.system.chaos.history import Client
from tests.system.process.driver import pause

if TYPE_CHECKING:
    from tests.system.chaos.run import ChaosRun

# Stages as in checker/models.go, by status of the response to a request for the output.
_UNKNOWN, _RUNNING, _ENDED = range(3)
_STAGES = {404: _UNKNOWN, 470: _RUNNING, 200: _ENDED}
_LONGEST_SECONDS = 8.0
_PAUSE_SECONDS = 0.3
_READS_AFTER_END = 12


class InvocationClients:
    """The clients of all invocations."""

    def __init__(self, run: "ChaosRun") -> None:
        self._run = run
        self._numbers = count()

    async def client(self, number: int) -> None:
        """Starts one invocation after the other, and asks for each until after its end."""
        dice = random.Random(f"{self._run.options.seed}/invocation/{number}")
        client = Client(self._run.history, "invocation")
        while not self._run.is_stopping.is_set():
            started = time.monotonic_ns()
            id = await self._start(dice.uniform(0, _LONGEST_SECONDS))
            client.add(id, "send", (), (), started)
            client.add(id, "end", (), None, started)
            reads_left = _READS_AFTER_END
            while reads_left and not self._run.is_stopping.is_set():
                started = time.monotonic_ns()
                stage = await self._read(id, dice.choice(("output", "status")))
                if stage is not None:
                    client.add(id, "read", (), (stage,), started)
                reads_left -= stage == _ENDED
                await pause(self._run.is_stopping, dice.uniform(0, _PAUSE_SECONDS))

    async def _start(self, seconds: float) -> str:
        key = f"invocation-{next(self._numbers)}"
        response = await self._run.post("/Sleeper/sleep/send", seconds, key)
        self._run.expect(response.status in (200, 202), f"a send gave {response}")
        id: str = response.json()["invocationId"]
        return id

    async def _read(self, id: str, verb: str) -> int | None:
        """Returns the stage of an invocation as some node sees it, or None without a response."""
        try:
            response = await self._run.balancer.send_to_any(
                lambda port: request(port, "GET", f"/restate/invocation/{id}/{verb}")
            )
        except NoResponse:
            return None
        if response.status not in _STAGES:
            self._run.expect(response.status == 503, f"the {verb} of {id} gave {response}")
            return None
        if verb == "status" and response.status == 200:
            return _ENDED if response.json()["stage"] == "completed" else _RUNNING
        return _STAGES[response.status]
