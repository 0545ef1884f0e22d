"""The self-test of object stores: with real ones, and with the faults that it has to find."""

import asyncio
import random
from collections.abc import Callable, Iterator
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
from tests.storage.scripted_s3 import ScriptedS3, bare_only, either_form, quoted_only, scripted_s3

from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable
from perdure.core.executor import PoolExecutor
from perdure.node.snapshots.destination import store_self_test
from perdure.node.snapshots.destination.store_self_test import StoreSelfTest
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


def test_stale_listings_are_no_faults() -> None:
    store = SimObjectStore(SimBucket(), random.Random(1), BucketFaults(stale_listing=1.0))
    assert simulate(lambda _: store) is None


@pytest.fixture
def s3(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedS3]:
    monkeypatch.setattr(store_self_test, "OBJECT_REWRITE_MS", 0)
    with scripted_s3(monkeypatch) as server:
        yield server


@pytest.mark.slow
@pytest.mark.parametrize("matches", [bare_only, quoted_only, either_form])
def test_every_form_of_etag_passes(s3: ScriptedS3, matches) -> None:
    s3.matches = matches
    assert check(s3.open()) is None


@pytest.mark.slow
@pytest.mark.parametrize("lost_responses", [0, 1])
def test_stale_write_uses_the_form_of_etag_that_worked(s3: ScriptedS3, lost_responses: int) -> None:
    """This store rejects all quoted ETags, and checks bare ones only while writers are racing."""

    def matches(sent: str, etag: str) -> bool:
        # The stale write is the first to follow a read of the test object by the test itself.
        is_stale_write = sent.strip('"') != etag.strip('"') and s3.requests[-2].method == "GET"
        return not sent.startswith('"') and (bare_only(sent, etag) or is_stale_write)

    s3.matches = matches
    statuses = [500] * lost_responses
    s3.after_write = lambda request: statuses.pop() if request.if_match and statuses else None
    # With a single thread, the race has one winner, so only the stale write can find the defect.
    threads = PoolExecutor("test", 1)
    test = StoreSelfTest(s3.open(), threads, SimEntropy(random.Random(1)))
    try:
        fault = asyncio.run(test.find_fault())
    finally:
        threads.close()
    assert fault == "it overwrites objects that were changed by another writer (If-Match)"


@pytest.mark.slow
def test_store_that_forbids_listing_is_refused(s3: ScriptedS3) -> None:
    s3.before = lambda request: 403 if request.prefix is not None else None
    with pytest.raises(ObjectStoreRefused):
        check(s3.open())
    assert s3.objects == {}


@pytest.mark.slow
def test_policy_may_limit_listing_to_the_folders_of_backups(s3: ScriptedS3) -> None:
    s3.before = lambda request: None if request.prefix in (None, "sets/", "p/", "log/") else 403
    assert check(s3.open()) is None
