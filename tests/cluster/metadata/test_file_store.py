"""The file store of single nodes: its files, and its behaviour when the disk fails."""

import asyncio
import random
import threading
from collections.abc import Callable
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.simulation.harness.environment.disk import SimDisk

from perdure.cluster.metadata.file_store import FOLDER, FileMetadata
from perdure.cluster.metadata.register_store import Conflict, Versioned
from perdure.core.errors import DataDirectoryDamaged, DiskFull
from perdure.core.executor import PoolExecutor
from perdure.core.invariant import InvariantViolation
from perdure.storage.disk import OsDisk

STEPS = st.lists(
    st.tuples(st.sampled_from("ab"), st.none() | st.integers(1, 5), st.binary(max_size=3)),
    max_size=30,
)


@given(STEPS)
def test_file_store_behaves_like_a_dictionary(
    steps: list[tuple[str, int | None, bytes]],
) -> None:
    async def main() -> None:
        disk = SimDisk(random.Random(1))
        model: dict[str, Versioned] = {}
        for key, expected, value in steps:
            store = FileMetadata(disk)
            known = model.get(key)
            outcome = await store.cas(key, expected, value)
            if expected == (known.version if known else None):
                model[key] = Versioned((known.version if known else 0) + 1, value)
                assert outcome == model[key]
            else:
                assert outcome == Conflict(known.version if known else None)
            for name in "ab":
                assert await store.get(name) == model.get(name)

    asyncio.run(main())


def test_writes_are_atomic_under_power_loss() -> None:
    async def main() -> None:
        seen: set[bytes] = set()
        for step in range(1, 12):
            for seed in range(8):
                disk = SimDisk(random.Random(seed))
                store = FileMetadata(disk)
                await store.cas("p/1", None, b"old")
                disk.power_loss_at = disk.steps + step
                done = False
                try:
                    await store.cas("p/1", 1, b"new")
                    done = True
                except SystemExit:
                    pass
                disk.lose_power()
                found = await FileMetadata(disk).get("p/1")
                assert found is not None
                assert found.value == b"new" or not done
                seen.add(found.value)
        assert seen == {b"old", b"new"}

    asyncio.run(main())


def test_damaged_file_is_refused(tmp_path: Path) -> None:
    disk = OsDisk(tmp_path)

    async def main() -> None:
        await FileMetadata(disk).cas("nodes/1", None, b"value")
        path = tmp_path / FOLDER / "nodes.1"
        content = path.read_bytes()
        for position in range(len(content)):
            changed = bytearray(content)
            changed[position] ^= 0x20
            path.write_bytes(bytes(changed))
            with pytest.raises(DataDirectoryDamaged, match=r"metadata/nodes\.1"):
                FileMetadata(disk)
        path.write_bytes(content[:10])
        with pytest.raises(DataDirectoryDamaged):
            FileMetadata(disk)

    asyncio.run(main())


def test_full_disk_leaves_registers_unchanged() -> None:
    async def main() -> None:
        disk = SimDisk(random.Random(1))
        store = FileMetadata(disk)
        await store.cas("p/1", None, b"a")
        disk.capacity -= disk.free_bytes()
        with pytest.raises(DiskFull):
            await store.cas("p/1", 1, b"b")
        assert await store.get("p/1") == Versioned(1, b"a")
        disk.capacity = 1 << 30
        assert await store.cas("p/1", 1, b"b") == Versioned(2, b"b")

    asyncio.run(main())


def test_store_fails_after_a_failed_sync() -> None:
    async def main() -> None:
        disk = SimDisk(random.Random(1))
        store = FileMetadata(disk)
        await store.cas("p/1", None, b"a")
        disk.sync_failure_at = 0
        with pytest.raises(OSError, match="sync failure"):
            await store.cas("p/1", 1, b"b")
        with pytest.raises(OSError, match="can't be trusted"):
            await store.get("p/1")
        with pytest.raises(OSError, match="can't be trusted"):
            await store.cas("p/1", 1, b"b")

    asyncio.run(main())


def test_empty_key_is_rejected() -> None:
    async def main() -> None:
        with pytest.raises(InvariantViolation):
            await FileMetadata(SimDisk(random.Random(1))).cas("", None, b"")

    asyncio.run(main())


class _HeldDisk(OsDisk):
    """Writes a file only after ``allow``."""

    def __init__(self, root: Path, allow: Callable[[], object]) -> None:
        super().__init__(root)
        self._allow = allow

    def replace(self, name: str, content: bytes) -> None:
        self._allow()
        super().replace(name, content)


def test_threads_write_registers_at_once(tmp_path: Path) -> None:
    both_are_writing = threading.Barrier(2, timeout=10)

    async def main() -> None:
        store = FileMetadata(_HeldDisk(tmp_path, both_are_writing.wait), PoolExecutor("test", 2))
        await asyncio.gather(store.cas("p/1", None, b"a"), store.cas("p/2", None, b"b"))
        await store.aclose()

    asyncio.run(main())


def test_write_goes_on_without_its_caller(tmp_path: Path) -> None:
    may_write = threading.Event()

    async def main() -> None:
        store = FileMetadata(_HeldDisk(tmp_path, may_write.wait), PoolExecutor("test", 2))
        first = asyncio.create_task(store.cas("p/1", None, b"a"))
        await asyncio.sleep(0)
        first.cancel()
        second = asyncio.create_task(store.cas("p/1", None, b"b"))
        await asyncio.sleep(0)
        may_write.set()
        assert await second == Conflict(1)
        await store.aclose()
        assert await FileMetadata(OsDisk(tmp_path)).get("p/1") == Versioned(1, b"a")

    asyncio.run(main())
