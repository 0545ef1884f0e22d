"""Promises of workflows: a conflict shows, also if the handler doesn't wait for it."""

import pytest

from perdure import TerminalError, Workflow, handler, promise
from perdure.testing import Durable


class Leave(Workflow, elsewhere=True):
    approved = promise(bool)

    @handler
    async def run(self) -> bool:
        return await self.approved

    @handler
    async def decide(self, answer: bool) -> str:
        self.approved.resolve(answer)
        return "decided"

    @handler
    async def refuse(self, reason: str) -> str:
        try:
            await self.approved.reject(reason)
        except TerminalError:
            return "too late"
        return "refused"


def test_second_decision_fails(durable: Durable) -> None:
    assert durable.run(Leave("ada").decide, True).result == "decided"
    with pytest.raises(TerminalError, match="already completed"):
        _ = durable.run(Leave("ada").decide, False).result
    assert durable.run(Leave("ada").refuse, "no").result == "too late"
    assert durable.run(Leave("ada").run).result is True
