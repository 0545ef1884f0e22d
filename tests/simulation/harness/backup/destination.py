"""The snapshot destination: a slow and faulty object store, whose contents can be inspected."""

import asyncio
import random
import zlib
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

import zstandard
from tests.simulation.harness.backup.history import require
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.environment.ports import SimEntropy
from tests.simulation.harness.environment.step_threads import SimEvent, StepThreads
from tests.support.planted_text import with_blocks

from perdure.node.snapshots.destination.generations import FOLDERS_PREFIX
from perdure.node.snapshots.formats.increment_format import LOG_PREFIX
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import Condition, ConditionFailed, ListedObject, StoredObject

Objects = dict[str, tuple[bytes, int]]
_FOREVER_S = 1e6


class Write(NamedTuple):
    key: str
    content: bytes
    condition: Condition | None


class Destination:
    """The bucket, which outlives all processes and disks."""

    def __init__(self, keys: Sequence[bytes]) -> None:
        self.bucket = SimBucket()
        # Keys whose write was still on its way when the node saw it fail.
        self.late: set[str] = set()
        self.increments: list[tuple[str, bytes, SlowStore]] = []  # every attempt to write one
        # The writes that were on their way when their process was killed.
        self.orphans: list[Write] = []
        # The chance that one of them arrives with each later request.
        self.arrival_chance = 0.0
        self._keys = keys

    def deliver_orphans(self, is_due: Callable[[Write], bool] = lambda _: True) -> None:
        for write in [*filter(is_due, self.orphans)]:
            self.orphans.remove(write)
            with suppress(ConditionFailed):
                self.bucket.put(*write)

    def open(self, objects: Objects) -> SealedStore:
        """Returns a reliable store that decrypts these objects."""
        return SealedStore(reliable_store(objects), self._keys, SimEntropy(random.Random(0)))

    def search(self, text: str) -> set[str]:
        """Returns the keys of the objects that contain a text, once they are decompressed."""
        objects = self.bucket.objects.items()
        return {key for key, (stored, _) in objects if text.encode() in self._unpack(key, stored)}

    def check_writes(self) -> None:
        """Checks that a process retries with the same content. Its successor may use the key."""
        first: dict[tuple[str, SlowStore], bytes] = {}
        for key, stored, process in self.increments:
            content = self._unpack(key, stored)
            is_same = first.setdefault((key, process), content) == content
            require(is_same, "written-once", f"{key} was reused")

    def _unpack(self, key: str, stored: bytes) -> bytes:
        if key.startswith(FOLDERS_PREFIX):  # Encryption covers the key within its generation.
            key = key.split("/", 2)[2]
        content = self.open({key: (stored, 0)}).get(key).content
        if LOG_PREFIX in key:
            return zstandard.decompress(content)
        with suppress(zlib.error, zstandard.ZstdError):
            is_zstd = content.startswith(zstandard.FRAME_HEADER)
            content = (zstandard if is_zstd else zlib).decompress(content)
        return with_blocks(content)


class SlowStore(SimObjectStore):
    """One process's client. Requests block their thread, and the node runs in the meantime."""

    def __init__(
        self, destination: Destination, dice: random.Random, loop: asyncio.AbstractEventLoop
    ) -> None:
        super().__init__(destination.bucket, dice)
        # Requests for keys that contain this text hang until the given time.
        self.hang = "", 0.0
        self.requested: list[str] = []
        self.in_flight: list[Write] = []
        self._hanging_writes: tuple[str, ...] = ()
        self._destination = destination
        self._loop = loop
        self.latency_s_max = dice.choice((0, 0.02, 0.06))

    def get(self, key: str) -> StoredObject | None:
        self._wait(key)
        return super().get(key)

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        if LOG_PREFIX in key:
            self._destination.increments.append((key, content, self))
        self.in_flight.append(write := Write(key, content, condition))
        self._wait(key)
        if any(text in key for text in self._hanging_writes):
            SimEvent().wait(_FOREVER_S)
        self.in_flight.remove(write)
        # A rival for the same key matters most if it arrives just before or after this write.
        chance = self._destination.arrival_chance and 0.4
        self._destination.deliver_orphans(lambda each: each.key == key and self._strikes(chance))
        waiting = set(self.bucket.waiting)
        try:
            return super().put(key, content, condition)
        finally:
            if not waiting.issuperset(self.bucket.waiting):
                self._destination.late.add(key)

    def delete(self, key: str) -> None:
        self._wait(key)
        super().delete(key)

    def list(self, prefix: str, after: str = "") -> Iterator[ListedObject]:
        self._wait(prefix)
        return super().list(prefix, after)

    def hang_writes(self, *texts: str) -> None:
        """From now on, a write gets no response if its key contains one of these texts."""
        self._hanging_writes = texts

    def disconnect(self) -> None:
        """Leaves the writes of a killed process on their way."""
        self._destination.orphans += self.in_flight
        self._destination.late.update(each.key for each in self.in_flight)
        self.in_flight = []

    def _wait(self, key: str) -> None:
        self.requested.append(key)
        self._destination.deliver_orphans(lambda _: self._strikes(self._destination.arrival_chance))
        text, until = self.hang
        if text in key and until > self._loop.time():
            SimEvent().wait(until - self._loop.time())
        elif self.latency_s_max and self._strikes(0.3):
            SimEvent().wait(self._dice.random() * self.latency_s_max)


class BlockingPool:
    """Replaces ``PoolExecutor`` with threads that can block on simulated time."""

    def __init__(self, threads: StepThreads, thread_count: int) -> None:
        self._threads = threads
        self._idle_count = thread_count
        self._jobs: deque[tuple[Any, Any, Any]] = deque()

    def submit(self, job: Callable[[], Any], done: Any, failed: Any) -> None:
        self._jobs.append((job, partial(self._report, done), partial(self._report, failed)))
        self._start_next()

    def close(self) -> None:
        self._jobs.clear()

    def _start_next(self) -> None:
        if self._jobs and self._idle_count:
            self._idle_count -= 1
            self._threads.submit(*self._jobs.popleft())

    def _report(self, callback: Callable[[Any], None], outcome: Any) -> None:
        self._idle_count += 1
        self._start_next()
        callback(outcome)


def reliable_store(objects: Objects) -> SimObjectStore:
    return SimObjectStore(SimBucket(objects=objects), random.Random(0))
