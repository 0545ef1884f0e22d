"""Comparisons of tables that an operator requests."""

import asyncio
from types import SimpleNamespace

import pytest

from perdure.core.errors import OutcomeUnknown
from perdure.node.upkeep.requested_comparison import _begin_comparison


@pytest.mark.parametrize("is_lost", [False, True])
def test_outcome_of_a_cancelled_comparison_is_ignored(is_lost: bool) -> None:
    async def main() -> None:
        proposals = asyncio.Queue()
        gateway = SimpleNamespace(
            partition_count=1, propose=lambda *arguments: proposals.put_nowait(arguments)
        )
        task = asyncio.create_task(_begin_comparison(gateway, 0, False))
        _, _, on_applied, on_lost = await proposals.get()
        task.cancel()
        if is_lost:
            on_lost(OutcomeUnknown("the leader has changed"))
        else:
            on_applied(None)
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(main())
