"""Tests the repository with real threads and files, and with crashes at every step."""

import asyncio
import random
from collections.abc import Iterator
from pathlib import Path

import msgspec
import pytest
from tests.simulation.harness.environment.ports import SimEntropy
from tests.simulation.harness.environment.table_backup import SimImage, image_of, rows_of

from perdure.core import failpoint
from perdure.core.errors import SnapshotDamaged, SnapshotForeign
from perdure.core.executor import PoolExecutor
from perdure.core.limits import SNAPSHOT_CHUNK_BYTES_MIN, SNAPSHOT_ORPHAN_MS
from perdure.engine.tables.meta import META_KEY, STORE_FORMAT_VERSION, Meta
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner
from perdure.node.snapshots.formats.snapshot_format import latest_key, parse_snapshot_key
from perdure.node.snapshots.policy import Published, Superseded
from perdure.node.snapshots.sets.repository import RepositoryPorts, SnapshotRepository
from perdure.storage.object_store import DirectoryStore

pytestmark = pytest.mark.slow

FINGERPRINT = "0f" * 16
OWNER = SnapshotOwner(fingerprint=FINGERPRINT, cluster="c", partition_count=4, software="1")
STEPS = (
    "snapshot.chunk.written",
    "snapshot.manifest.written",
    "snapshot.latest.decided",
    "snapshot.latest.written",
)


THREADS: list[PoolExecutor] = []
"""Of all processes; ended after each test."""


class Crash(BaseException):
    """Raised where the process is to die."""


class FarFuture:
    """Clock at which all files are old enough to be deleted."""

    def now_ms(self) -> int:
        return 4_000_000_000_000 + SNAPSHOT_ORPHAN_MS

    def monotonic(self) -> float:
        return 0.0


@pytest.fixture(autouse=True)
def disarmed() -> Iterator[None]:
    yield
    failpoint.disarm_all()
    while THREADS:
        THREADS.pop().close()


def die() -> None:
    raise Crash


def image(lsn: int, filling: bytes = b"") -> SimImage:
    meta = Meta(STORE_FORMAT_VERSION, bytes.fromhex(FINGERPRINT), 2, lsn, 1, 0)
    return image_of({META_KEY: msgspec.msgpack.encode(meta), b"\x01k": filling})


class RepositoryProcess:
    """A process with its own repository object for a shared store."""

    def __init__(self, store: DirectoryStore) -> None:
        threads = PoolExecutor("test", 3)
        THREADS.append(threads)
        entropy = SimEntropy(random.Random())
        ports = RepositoryPorts(store=store, threads=threads, clock=FarFuture(), entropy=entropy)
        self.repository = SnapshotRepository(ports, OWNER, retain=2)

    async def take(self, taken: SimImage) -> Published | Superseded:
        mine = await self.repository.upload(taken)
        return await self.repository.publish(2, mine)


def check_named(store: DirectoryStore) -> list[int]:
    """Returns the LSNs of the published snapshots, after checking that they are complete."""
    latest = snapshot_files.read_latest(store, 2, FINGERPRINT)
    for retained in latest.retained if latest is not None else ():
        manifest = snapshot_files.read_manifest(store, 2, retained, FINGERPRINT)
        rows = rows_of(snapshot_files.get_image(store, manifest))
        assert msgspec.msgpack.decode(rows[META_KEY], type=Meta).applied_lsn == retained.lsn
    return [item.lsn for item in latest.retained] if latest is not None else []


@pytest.mark.parametrize("before", [[], [10], [10, 20]])
@pytest.mark.parametrize("step", STEPS)
def test_crash_at_any_step_keeps_published_snapshots(
    tmp_path: Path, step: str, before: list[int]
) -> None:
    async def main() -> None:
        store = DirectoryStore(tmp_path)
        for lsn in before:
            await RepositoryProcess(store).take(image(lsn))
        failpoint.arm(step, die)
        with pytest.raises(Crash):
            await RepositoryProcess(store).take(image(30))
        failpoint.disarm_all()
        counted = step == "snapshot.latest.written"
        kept = sorted([*before, *([30] if counted else [])], reverse=True)[:2]
        assert check_named(store) == kept
        again = await RepositoryProcess(store).take(image(40))
        assert isinstance(again, Published)
        assert check_named(store) == [40, *kept[:1]]
        await RepositoryProcess(store).repository.collect(2)
        named = {item.id for item in again.latest.retained}
        left = {found[1] for item in store.list("p/") if (found := parse_snapshot_key(item.key))}
        assert left == named

    asyncio.run(main())


def test_collect_deletes_superseded_snapshot_after_crash(tmp_path: Path) -> None:
    async def main() -> None:
        store = DirectoryStore(tmp_path)
        await RepositoryProcess(store).take(image(30))
        for step in ("snapshot.superseded", "snapshot.manifest.deleted"):
            failpoint.arm(step, die)
            with pytest.raises(Crash):
                await RepositoryProcess(store).take(image(20))
            failpoint.disarm_all()
        assert isinstance(await RepositoryProcess(store).take(image(30)), Superseded)
        assert check_named(store) == [30]
        assert await RepositoryProcess(store).repository.collect(2) == 1
        assert await RepositoryProcess(store).repository.collect(2) == 0
        assert check_named(store) == [30]

    asyncio.run(main())


def test_large_image_is_read_back_whole(tmp_path: Path) -> None:
    async def main() -> None:
        store = DirectoryStore(tmp_path)
        filling = random.Random(1).randbytes(SNAPSHOT_CHUNK_BYTES_MIN) * 2
        outcome = await RepositoryProcess(store).take(image(7, filling))
        assert isinstance(outcome, Published)
        retained = outcome.latest.retained[0]
        manifest = snapshot_files.read_manifest(store, 2, retained, FINGERPRINT)
        rows = rows_of(snapshot_files.get_image(store, manifest))
        assert rows[b"\x01k"] == filling

    asyncio.run(main())


def test_damaged_or_newer_latest_stops_publication(tmp_path: Path) -> None:
    async def main() -> None:
        store = DirectoryStore(tmp_path)
        store.put(latest_key(2), b"not json")
        with pytest.raises(SnapshotDamaged, match="latest"):
            await RepositoryProcess(store).take(image(3))
        store.put(latest_key(2), b'{"format": 99, "fingerprint": "x"}')
        with pytest.raises(SnapshotForeign, match="format 99"):
            await RepositoryProcess(store).take(image(3))
        found = store.get(latest_key(2))
        assert found is not None
        assert found.content.startswith(b'{"format": 99')

    asyncio.run(main())


def test_concurrent_uploads_publish_newest(tmp_path: Path) -> None:
    async def main() -> None:
        store = DirectoryStore(tmp_path)
        outcomes = await asyncio.gather(
            *(RepositoryProcess(store).take(image(lsn)) for lsn in range(1, 9))
        )
        assert check_named(store)[0] == 8
        assert any(isinstance(outcome, Published) for outcome in outcomes)

    asyncio.run(main())
