"""A node's cached copy of one register, kept current by a watch.

Requests read the copy, so they never wait for the metadata store, and the last good value stays in
effect while the store is unavailable. Watch notifications can be lost or late. The register is
therefore also polled, and a writer announces its change to the other nodes before it returns.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Generic, TypeVar

from perdure.cluster.metadata.register_store import MetadataStore
from perdure.core.errors import MetadataUnavailable
from perdure.core.limits import REGISTER_REFRESH_MS

T = TypeVar("T")


class WatchedRegister(ABC, Generic[T]):
    """Base class for stores that cache a register whose decoded value has type ``T``.

    A subclass does its own writes. After each one, it calls ``_update`` and awaits ``announce``.
    """

    def __init__(self, metadata: MetadataStore, key: str) -> None:
        self._metadata = metadata
        self._key = key
        # The version of the cached value, or None if the register hasn't been seen yet.
        self._version: int | None = None
        self._listeners: list[Callable[[], None]] = []
        # Returns once the other live nodes have reloaded the register. Only clusters replace it.
        self.announce: Callable[[], Awaitable[None]] = do_nothing

    def on_change(self, listener: Callable[[], None]) -> None:
        """Registers a listener that is called after each change."""
        self._listeners.append(listener)

    async def load(self) -> None:
        """Reads the register, and updates the cached value if the register is newer.

        Raises:
            MetadataUnavailable: The register can't be read now.
        """
        stored = await self._metadata.get(self._key)
        if stored is not None and self._is_newer(stored.version):
            self._update(stored.version, self._decode(stored.value))

    async def follow(self) -> None:
        """Reloads the register after each notification and at intervals, until cancelled."""
        notified = asyncio.Event()
        notified.set()  # The register may have changed between the last load and this watch.
        unwatch = self._metadata.watch(self._key, lambda _: notified.set())
        try:
            while True:
                with suppress(TimeoutError):
                    async with asyncio.timeout(REGISTER_REFRESH_MS / 1000):
                        await notified.wait()
                notified.clear()
                await self._reload()
        finally:
            unwatch()

    @abstractmethod
    def _decode(self, encoded: bytes) -> T:
        """Decodes the register's stored value."""

    @abstractmethod
    def _apply(self, value: T) -> None:
        """Caches a new value and whatever is derived from it. Runs before the listeners."""

    @abstractmethod
    def _report_stale(self, failure: Exception) -> None:
        """Logs that a reload failed, so the cached value may be out of date."""

    async def _reload(self) -> None:
        try:
            await self.load()
        except MetadataUnavailable as failure:
            self._report_stale(failure)

    def _update(self, version: int, value: T) -> None:
        """Caches ``value`` and notifies the listeners, if ``version`` is newer than the cache."""
        # Concurrent reads and writes can complete out of order.
        if self._is_newer(version):
            self._version = version
            self._apply(value)
            self._notify_listeners()

    def _is_newer(self, version: int) -> bool:
        return self._version is None or version > self._version

    def _notify_listeners(self) -> None:
        for listener in self._listeners:
            listener()


async def do_nothing() -> None:
    """The default for an optional asynchronous callback."""
