"""The self-test of object stores: with real ones, and with the faults that it has to find."""

import asyncio
import random
from collections.abc import Callable
from functools import partial
from pathlib import Path
from threading import Barrier

import pytest
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.object_store import (
    BucketFaults,
    SimBucket,
    SimObjectStore,
)
from tests.simulation.harness.environment.ports import SimEntropy, SimExecutor
from tests.storage.s3_bucket import CREDENTIALS, make_bucket, moto_server

from perdure.core.errors import ObjectStoreUnavailable
from perdure.core.executor import PoolExecutor
from perdure.node.snapshots.store_self_test import StoreSelfTest
from perdure.storage.object_store import Condition, DirectoryStore, ObjectStore
from perdure.storage.s3_store import S3Store


def check(store: ObjectStore) -> str | None:
    """Runs the test with real threads."""

    async def main() -> str | None:
        threads = PoolExecutor("test", 4)
        try:
            return await StoreSelfTest(store, threads, SimEntropy(random.Random(1))).find_fault()
        finally:
            threads.close()

    return asyncio.run(main())


def simulate(make_store: Callable[[SimLoop], ObjectStore], seed: int = 1) -> str | None:
    """Runs the test in virtual time."""
    found: list[str | None] = []

    async def main(loop: SimLoop) -> None:
        threads = SimExecutor(random.Random(seed), 50)
        test = StoreSelfTest(make_store(loop), threads, SimEntropy(random.Random(seed)))
        found.append(await test.find_fault())

    run(seed, main)
    return found[0]


def test_directory_passes(tmp_path: Path) -> None:
    assert check(DirectoryStore(tmp_path)) is None
    assert list(DirectoryStore(tmp_path).list("")) == []


@pytest.mark.slow
def test_s3_passes(monkeypatch: pytest.MonkeyPatch) -> None:
    for name, value in CREDENTIALS.items():
        monkeypatch.setenv(name, value)
    with moto_server() as url:
        assert check(S3Store(make_bucket(url))) is None


def test_ignored_conditions_are_found() -> None:
    bucket = SimBucket(ignores_conditions=True)
    fault = simulate(lambda _: SimObjectStore(bucket, random.Random(1)))
    assert fault is not None
    assert "If-None-Match" in fault
    assert bucket.objects == {}


class SlowObjectStore(SimObjectStore):
    """Allows one write a second to the same object, and rejects more."""

    def __init__(self, loop: SimLoop) -> None:
        super().__init__(SimBucket(), random.Random(1))
        self._loop = loop
        self._written_at = -1.0

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        if self._loop.time() < self._written_at + 1:
            raise ObjectStoreUnavailable("429 Too Many Requests")
        self._written_at = self._loop.time()
        return super().put(key, content, condition)


def test_store_with_one_write_a_second_passes() -> None:
    assert simulate(SlowObjectStore) is None


class RacyObjectStore(SimObjectStore):
    """Checks the condition some time before it writes. A single writer notices nothing."""

    def __init__(self, races_at: int) -> None:
        super().__init__(SimBucket(), random.Random(1))
        self._races = range(races_at, races_at + 4)
        self._writes = 0
        self._checked = Barrier(4)

    def put(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        self._writes += 1
        if self._writes not in self._races:
            return super().put(key, content, condition)
        self._checked.wait(20)
        return super().put(key, content)


@pytest.mark.parametrize(("races_at", "header"), [(1, "If-None-Match"), (6, "If-Match")])
def test_store_that_lets_several_writers_succeed_is_found(races_at: int, header: str) -> None:
    fault = check(RacyObjectStore(races_at))
    assert fault is not None
    assert fault.startswith("it lets 4 concurrent writers succeed")
    assert fault.endswith(f"({header})")


@pytest.mark.parametrize("seed", range(20))
def test_lost_responses_and_late_writes_are_no_faults(seed: int) -> None:
    faults = BucketFaults(lost_request=0.2, lost_response=0.2, late=0.1, contended=0.2)
    make = partial(SimObjectStore, SimBucket(), random.Random(seed), faults)
    assert simulate(lambda _: make(), seed) is None


def test_store_that_rejects_everything_is_unavailable() -> None:
    store = SimObjectStore(SimBucket(), random.Random(1), BucketFaults(contended=1.0))
    with pytest.raises(ObjectStoreUnavailable, match="temporarily rejecting writes"):
        simulate(lambda _: store)
