"""A workflow whose run handler waits for a promise that other handlers complete."""

from datetime import timedelta
from typing import Any

from tests.compatibility.conformance.perdure.basics import QUICK

from perdure import State, TerminalError, Workflow, handler, promise, state


def services(prefix: str) -> list[Any]:
    class Approval(
        Workflow,
        name=f"{prefix}Workflow",
        inactivity_timeout=timedelta(milliseconds=50),
        retry=QUICK,
    ):
        decision = promise(str)
        stage: State[str | None] = state(None, name="status")

        @handler
        async def run(self, value: str) -> str:
            self.stage = "waiting"
            try:
                decision = await self.decision
            except TerminalError as error:
                decision = f"{error.code} {error.message}"
            self.stage = "done"
            return f"{value} {decision}"

        @handler
        async def approve(self, decision: str) -> None:
            await self.decision.resolve(decision)

        @handler
        async def reject(self, reason: str) -> None:
            await self.decision.reject(reason)

        @handler
        async def peek(self) -> str | None:
            return await self.decision.peek()

        @handler
        async def wait(self) -> str:
            return await self.decision

        @handler
        async def status(self) -> str | None:
            return self.stage

    return [Approval]
