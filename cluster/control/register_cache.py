"""A node's in-memory cache of metadata registers, and a retry helper for metadata outages.

A register is a small, versioned value in the metadata store. Versions never decrease, so reading a
lower version than before means that the metadata was rolled back (I-19).
"""

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

from perdure.cluster.metadata.register_store import Registers, Versioned
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import MetadataConflict, MetadataRegressed, MetadataUnavailable
from perdure.core.limits import FORMATION_LOG_INTERVAL_MS, REGISTER_REFRESH_MS, REGISTER_RETRY_MS
from perdure.core.structured_logging import logger
from perdure.core.task_supervisor import run_together

log = logger("metadata")

# If more registers than this have changed, they are all reread with a scan. Each individual read
# costs a quorum round trip, and after a member is lost, every register counts as changed.
REGISTER_NOTIFICATIONS_MAX = 16


T = TypeVar("T")


async def retry_until_available(
    work: Callable[[], Awaitable[T]], awaited: str, clock: Clock, entropy: Entropy
) -> T:
    """Calls ``work`` until it succeeds, retrying on metadata conflicts and outages.

    There is no timeout, because this is meant for operations that a node can't start without.
    ``awaited`` describes what the node is waiting for, and appears in a periodic warning.
    """
    logged_at = clock.monotonic()
    while True:
        try:
            return await work()
        except (MetadataConflict, MetadataUnavailable) as failure:
            if clock.monotonic() - logged_at >= FORMATION_LOG_INTERVAL_MS / 1000:
                logged_at = clock.monotonic()
                log.warning("metadata.awaited", what=awaited, reason=failure)
        await asyncio.sleep(entropy.jitter(REGISTER_RETRY_MS) / 1000)


class RegisterCache:
    """An in-memory copy of the metadata registers whose keys start with one of ``prefixes``.

    ``run`` keeps the copy up to date. Subclasses implement ``on_register`` to receive new values.
    """

    def __init__(self, store: Registers, prefixes: Iterable[str], entropy: Entropy) -> None:
        self.store = store
        self._prefixes = tuple(prefixes)
        self._entropy = entropy
        self._newest: dict[str, Versioned] = {}
        self._changed_keys: set[str] = set()
        self._has_changes = asyncio.Event()

    def on_register(self, key: str, register: Versioned) -> None:
        """Called with each new value of a register, in version order."""
        raise NotImplementedError

    def get(self, key: str) -> Versioned | None:
        """Returns the cached value of the register ``key``, or None."""
        return self._newest.get(key)

    def notify_changed(self, key: str) -> None:
        """Marks the register ``key`` as possibly stale, so that ``run`` rereads it."""
        if key.startswith(self._prefixes):
            self._changed_keys.add(key)
            self._has_changes.set()

    def record(self, key: str, register: Versioned) -> None:
        """Caches ``register`` if it is newer than the cached value, then calls ``on_register``."""
        known = self._newest.get(key)
        if known is not None and register.version <= known.version:
            return
        self._newest[key] = register
        self.on_register(key, register)

    async def refresh(self) -> None:
        """Rereads all registers under the prefixes.

        Raises:
            MetadataUnavailable: The read timed out.
            MetadataRegressed: A register is older than a version that this process has seen.
        """
        # Compare with the versions from before the scan. A newer value may be recorded while the
        # scan is in flight, which would otherwise look like a rollback.
        before = dict(self._newest)
        registers: dict[str, Versioned] = {}
        for scanned in await run_together(*map(self.store.scan, self._prefixes)):
            registers.update(scanned)
        for key, known in before.items():
            _check(key, known, registers.get(key))
        for key, value in registers.items():
            self.record(key, value)

    async def run(self) -> None:
        """Rereads registers when notified, and periodically in case a notification is lost.

        Raises:
            MetadataRegressed: See ``refresh``.
        """
        unsubscribe_all = [
            self.store.watch(prefix, self.notify_changed) for prefix in self._prefixes
        ]
        try:
            while True:
                try:
                    await self._watch()
                except MetadataUnavailable as failure:
                    log.warning("metadata.unavailable", reason=str(failure))
                    pause = REGISTER_RETRY_MS + self._entropy.jitter(REGISTER_RETRY_MS)
                    await asyncio.sleep(pause / 1000)
        finally:
            for unsubscribe in unsubscribe_all:
                unsubscribe()

    async def _watch(self) -> None:
        """Refreshes all registers, then rereads individual ones as they change.

        Returns when the next full refresh is due, or when too many registers have changed to reread
        them individually.
        """
        await self.refresh()
        loop = asyncio.get_running_loop()
        due = loop.time() + REGISTER_REFRESH_MS / 1000
        while loop.time() < due:
            try:
                async with asyncio.timeout_at(due):
                    await self._has_changes.wait()
            except TimeoutError:
                return
            self._has_changes.clear()
            changed_keys, self._changed_keys = self._changed_keys, set()
            if len(changed_keys) > REGISTER_NOTIFICATIONS_MAX:
                return
            await run_together(*map(self._read, sorted(changed_keys)))

    async def _read(self, key: str) -> None:
        known = self._newest.get(key)
        register = await self.store.get(key)
        if known is not None:
            _check(key, known, register)
        if register is not None:
            self.record(key, register)


def _check(key: str, known: Versioned, register: Versioned | None) -> None:
    """Raises ``MetadataRegressed`` if ``register`` is missing or older than ``known``.

    ``known`` must have been cached before the read began.
    """
    if register is None or register.version < known.version:
        raise MetadataRegressed(
            f"metadata key {key} had version {known.version} and is now at "
            f"{register.version if register is not None else 'nothing'}: restore metadata from its "
            "newest copy"
        )
