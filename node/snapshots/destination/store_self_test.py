"""Tests whether an object store can be listed, and enforces conditional writes.

Publishing a snapshot depends on these writes. Some stores ignore conditions, and some enforce them
only when writes don't race.

The test waits between retries, because some stores allow just one write per second to an object. A
write can succeed even though its response is lost, so the test reads the object back to learn the
outcome.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from typing import TypeVar

from perdure.core.entropy import Entropy
from perdure.core.errors import ObjectStoreUnavailable, PerdureError
from perdure.core.executor import Executor, run_in_executor
from perdure.node.snapshots.formats.snapshot_format import SETS_PREFIX
from perdure.storage.object_store import (
    ABSENT,
    Condition,
    ConditionFailed,
    Contended,
    Match,
    ObjectStore,
    StoredObject,
)

# Some stores allow one write a second to the same object.
OBJECT_REWRITE_MS = 1_100


T = TypeVar("T")

_WRITERS = 4
_ROUNDS_MAX = 8


class StoreSelfTest:
    """Checks that a store enforces ``If-None-Match`` and ``If-Match``, using a temporary object.

    ``threads`` must be able to run several requests at once, because the test races writers against
    each other.
    """

    def __init__(self, store: ObjectStore, threads: Executor, entropy: Entropy) -> None:
        self._store = store
        self._threads = threads
        self._key = f"self-test/{entropy.bits(64):016x}"
        self._written = 0

    async def find_fault(self) -> str | None:
        """Tests the store's conditional writes, and that it allows listing.

        Returns a description of the first defect found, or None if the store passes.

        Raises:
            ObjectStoreUnavailable, ObjectStoreRefused: The test couldn't be run.
        """
        delete = partial(self._repeat, partial(self._store.delete, self._key))
        try:
            fault = await self._find_fault()
        except PerdureError:
            await delete()
            raise
        await delete()
        return fault

    async def _find_fault(self) -> str | None:
        created = await self._race(ABSENT, None)
        if isinstance(created, str):
            return f"{created} (If-None-Match)"
        if await self._is_overwritten(ABSENT, created):
            return "it overwrites objects on create-only writes (If-None-Match)"
        replaced = await self._race(Match(created.etag), created)
        if isinstance(replaced, str):
            return f"{replaced} (If-Match)"
        if await self._is_overwritten(Match(created.etag), replaced):
            return "it overwrites objects that were changed by another writer (If-Match)"
        # Backups and restores list this prefix, so the test needs no permission that they don't.
        # The result isn't checked, because a listing may be out of date.
        await self._repeat(lambda: list(self._store.list(SETS_PREFIX)))
        return None

    async def _race(self, condition: Condition, before: StoredObject | None) -> StoredObject | str:
        """Races several conditional writes, of which only one should succeed.

        Returns the winner's object, or a description of the store's defect.
        """
        has_rejected_all = False
        for _ in range(_ROUNDS_MAX):
            outcomes = await asyncio.gather(*(self._put(condition) for _ in range(_WRITERS)))
            tags = {outcome for outcome in outcomes if isinstance(outcome, str)}
            if len(tags) > 1:
                return f"it lets {len(tags)} concurrent writers succeed, when only one should"
            stored = await self._repeat(partial(self._store.get, self._key))
            if stored is not None and stored != before:
                if tags or before is None:
                    is_same = not tags or stored.etag in tags
                    return stored if is_same else "it doesn't return what was just written"
                # The winner's response was lost. A client learns from that response which form of
                # ETag the store understands, and a stale write in another form would prove nothing.
                condition, before = Match(stored.etag), stored
            elif tags:
                return "it doesn't return what was just written"
            has_rejected_all = all(isinstance(outcome, ConditionFailed) for outcome in outcomes)
            await asyncio.sleep(OBJECT_REWRITE_MS / 1000)
        if has_rejected_all:
            return "it rejects conditional writes even when the condition is met"
        raise ObjectStoreUnavailable(
            "the object store is temporarily rejecting writes: check its rate limits"
        )

    async def _is_overwritten(self, condition: Condition, before: StoredObject) -> bool:
        """Attempts a conditional write that should fail. Returns True if the object changed."""
        for _ in range(_ROUNDS_MAX):
            outcome = await self._put(condition)
            stored = await self._repeat(partial(self._store.get, self._key))
            if stored != before:
                return True
            if isinstance(outcome, ConditionFailed):
                return False
            await asyncio.sleep(OBJECT_REWRITE_MS / 1000)
        raise ObjectStoreUnavailable(
            "the object store is temporarily rejecting writes: check its rate limits"
        )

    async def _put(self, condition: Condition) -> str | Exception:
        """Conditionally writes a unique value to the test object, and returns the new ETag.

        If the condition fails or the error is transient, the exception is returned, not raised.
        """
        self._written += 1
        content = b"content %d" % self._written
        try:
            return await self._run(partial(self._store.put, self._key, content, condition))
        except (ConditionFailed, Contended, ObjectStoreUnavailable) as failure:
            return failure

    async def _repeat(self, request: Callable[[], T]) -> T:
        for _ in range(_ROUNDS_MAX - 1):
            try:
                return await self._run(request)
            except (Contended, ObjectStoreUnavailable):
                await asyncio.sleep(OBJECT_REWRITE_MS / 1000)
        return await self._run(request)

    async def _run(self, job: Callable[[], T]) -> T:
        return await run_in_executor(self._threads, job)
