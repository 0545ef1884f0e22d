"""Nodes know when a key was last used anywhere."""

import asyncio
from pathlib import Path

from perdure.access.last_used import KeyUse
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.clock import SystemClock
from perdure.storage.disk import OsDisk

SHOP, OLD = b"s" * 32, b"o" * 32


class Clock(SystemClock):
    """A clock that a test sets."""

    time_ms = 0

    def now_ms(self) -> int:
        return self.time_ms


def test_latest_use_on_any_node_counts(tmp_path: Path) -> None:
    async def use_keys() -> None:
        store, clock = FileMetadata(OsDisk(tmp_path)), Clock()
        one, two = KeyUse(store, "one", clock), KeyUse(store, "two", clock)
        clock.time_ms = 1_000
        one.note(SHOP)
        one.note(OLD)
        await one.write({SHOP, OLD})
        clock.time_ms = 2_000
        two.note(SHOP)
        assert await two.read_all() == {SHOP: 2_000, OLD: 1_000}
        assert await one.read_all() == {SHOP: 1_000, OLD: 1_000}
        await two.write({SHOP})
        assert (await one.read_all())[SHOP] == 2_000
        # A node that starts again goes on with its register, without removed keys.
        again = KeyUse(store, "one", clock)
        await again.write({SHOP})
        assert await again.read_all() == {SHOP: 2_000}

    asyncio.run(use_keys())
