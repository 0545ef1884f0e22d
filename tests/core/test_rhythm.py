"""What shares a beat, and when beats come."""

import asyncio
from functools import partial

from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.core.batcher import Batcher


def test_beats_come_at_once_or_after_a_pause() -> None:
    sent: list[tuple[int, str]] = []

    async def scenario(loop: SimLoop) -> None:
        batcher = Batcher(10)

        def join(name: str) -> None:
            batcher.join(lambda: sent.append((round(loop.time() * 1000), name)))

        join("a")
        join("b")
        for delay_ms, name in ((3, "c"), (9, "d"), (12, "e"), (50, "f"), (51, "g")):
            loop.call_later(delay_ms / 1000, partial(join, name))
        await asyncio.sleep(1)

    run(0, scenario)
    assert sent == [(0, "a"), (0, "b"), (10, "c"), (10, "d"), (20, "e"), (50, "f"), (60, "g")]
