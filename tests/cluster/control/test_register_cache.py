"""Tests that cached registers never go back to an older version (I-19)."""

import asyncio
import random

import pytest
from tests.cluster.flaky_registers import FlakyRegisters
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimEntropy

from perdure.cluster.control.register_cache import RegisterCache
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.errors import MetadataRegressed


class Cache(RegisterCache):
    """Caches a store whose only register is at version 5."""

    def __init__(self) -> None:
        dice = random.Random(0)
        super().__init__(FlakyRegisters(dice), ["key"], SimEntropy(dice))
        self.store.values["key"] = Versioned(5, b"")
        self.versions: list[int] = []

    def on_register(self, key: str, register: Versioned) -> None:
        self.versions.append(register.version)


@pytest.mark.parametrize("is_notified", [False, True])
@pytest.mark.parametrize("values", [{}, {"key": Versioned(4, b"")}])
def test_rollback_is_detected_by_the_next_read(values, is_notified: bool) -> None:
    async def work(loop: SimLoop) -> None:
        cache = Cache()
        running = loop.create_task(cache.run())
        await asyncio.sleep(0.1)
        cache.store.values = values
        if is_notified:
            cache.notify_changed("key")
        with pytest.raises(MetadataRegressed):
            await asyncio.wait_for(running, 0.1 if is_notified else 600)

    run(0, work)


def test_read_that_a_write_overtakes_is_ignored() -> None:
    async def work(loop: SimLoop) -> None:
        cache = Cache()
        await cache.refresh()
        await cache.refresh()
        loop.call_soon(cache.record, "key", Versioned(6, b""))
        await cache.refresh()
        assert (cache.versions, cache.get("key").version) == ([5, 6], 6)

    run(0, work)
