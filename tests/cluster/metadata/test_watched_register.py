"""A watched register follows changes, survives outages and never returns to an older version."""

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from perdure.cluster.metadata import watched_register
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.register_store import MetadataStore, Versioned
from perdure.cluster.metadata.watched_register import WatchedRegister
from perdure.core.errors import MetadataUnavailable
from perdure.core.limits import REGISTER_REFRESH_MS
from perdure.storage.disk import OsDisk

KEY = "greeting"


class Greeting(WatchedRegister[str]):
    def __init__(self, metadata: MetadataStore) -> None:
        super().__init__(metadata, KEY)
        self.text = ""
        self.failures: asyncio.Queue[Exception] = asyncio.Queue()
        self.changes: asyncio.Queue[str] = asyncio.Queue()
        self.on_change(lambda: self.changes.put_nowait(self.text))

    def _decode(self, encoded: bytes) -> str:
        return encoded.decode()

    def _apply(self, value: str) -> None:
        self.text = value

    def _report_stale(self, failure: Exception) -> None:
        self.failures.put_nowait(failure)


class UnreliableMetadata(FileMetadata):
    """Loses every notification, and fails reads on demand."""

    is_available = True
    watch_count = 0

    async def get(self, key: str) -> Versioned | None:
        if not self.is_available:
            raise MetadataUnavailable("no quorum")
        return await super().get(key)

    def watch(self, prefix: str, hint: Callable[[str], None]) -> Callable[[], None]:
        def unwatch() -> None:
            self.watch_count -= 1

        self.watch_count += 1
        return unwatch


def test_listeners_see_each_new_version_once(tmp_path: Path) -> None:
    async def scenario() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        greeting = Greeting(metadata)
        await greeting.load()
        assert greeting.changes.empty()
        await metadata.cas(KEY, None, b"hello")
        await greeting.load()
        await greeting.load()
        assert greeting.changes.get_nowait() == "hello"
        assert greeting.changes.empty()

    asyncio.run(scenario())


def test_older_versions_are_ignored(tmp_path: Path) -> None:
    async def scenario() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        await metadata.cas(KEY, None, b"slow read")
        greeting = Greeting(metadata)
        greeting._update(3, "latest")
        greeting._update(2, "slow write")
        await greeting.load()
        assert (greeting.text, greeting.changes.qsize()) == ("latest", 1)

    asyncio.run(scenario())


def test_follow_reloads_at_start_and_after_notifications(tmp_path: Path) -> None:
    async def scenario() -> None:
        metadata = FileMetadata(OsDisk(tmp_path))
        greeting = Greeting(metadata)
        await metadata.cas(KEY, None, b"before the watch")
        following = asyncio.create_task(greeting.follow())
        async with asyncio.timeout(REGISTER_REFRESH_MS / 2000):  # shorter than the poll interval
            assert await greeting.changes.get() == "before the watch"
            await metadata.cas(KEY, 1, b"during the watch")
            assert await greeting.changes.get() == "during the watch"
        following.cancel()

    asyncio.run(scenario())


def test_polling_recovers_from_an_outage_and_lost_notifications(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(watched_register, "REGISTER_REFRESH_MS", 10)

    async def scenario() -> None:
        metadata = UnreliableMetadata(OsDisk(tmp_path))
        await metadata.cas(KEY, None, b"old")
        greeting = Greeting(metadata)
        following = asyncio.create_task(greeting.follow())
        async with asyncio.timeout(10):
            assert await greeting.changes.get() == "old"
            metadata.is_available = False
            assert isinstance(await greeting.failures.get(), MetadataUnavailable)
            assert greeting.text == "old"
            metadata.is_available = True
            await metadata.cas(KEY, 1, b"new")
            assert await greeting.changes.get() == "new"
        following.cancel()
        await asyncio.gather(following, return_exceptions=True)
        assert metadata.watch_count == 0

    asyncio.run(scenario())
