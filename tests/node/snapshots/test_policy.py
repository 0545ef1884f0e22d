"""Tests when a snapshot is due, all ways in which publishing ends, and what may be deleted."""

import msgspec
import pytest
from msgspec.structs import replace
from tests.support.snapshot_sets import make_set

from perdure.core.invariant import InvariantViolation
from perdure.core.limits import (
    PUBLISH_RETRY_MS_MAX,
    PUBLISH_ROUNDS_MAX,
    SNAPSHOT_ORPHAN_MS,
)
from perdure.node.snapshots.formats.snapshot_format import (
    Latest,
    Retained,
    SetMember,
    SnapshotSet,
    chunk_key,
    manifest_key,
)
from perdure.node.snapshots.policy import (
    GaveUp,
    Outdated,
    Progress,
    Publication,
    Published,
    Read,
    SnapshotPolicy,
    Superseded,
    Write,
    check_successor,
    find_orphans,
    is_due,
    newest_sets,
    stands_in_for_schedule,
)
from perdure.storage.object_store import ListedObject

FINGERPRINT = "ab" * 16


def snapshot(lsn: int, id: str | None = None) -> Retained:
    return Retained(
        id=id or f"id{lsn}", lsn=lsn, epoch=1, created_ms=lsn, size=1, manifest_sha256="00"
    )


def latest(version: int, *lsns: int) -> Latest:
    return Latest(
        fingerprint=FINGERPRINT,
        partition=2,
        version=version,
        retained=tuple(snapshot(lsn) for lsn in lsns),
    )


def publication(lsn: int, retain: int = 2, pinned: tuple[int, ...] = ()) -> Publication:
    return Publication(
        fingerprint=FINGERPRINT,
        partition=2,
        snapshot=snapshot(lsn),
        retain=retain,
        pinned=frozenset(f"id{lsn}" for lsn in pinned),
    )


@pytest.mark.parametrize(
    ("interval", "records", "new", "since", "due"),
    [
        (1_000, 100, 0, 10_000, False),
        (1_000, 100, -1, 10_000, False),
        (1_000, 100, 1, 999, False),
        (1_000, 100, 1, 1_000, True),
        (1_000, 100, 99, 0, False),
        (1_000, 100, 100, 0, True),
        (None, 100, 99, 10**9, False),
        (None, 100, 100, 0, True),
        (1_000, None, 10**9, 999, False),
        (1_000, None, 1, 1_000, True),
        (None, None, 10**9, 10**9, False),
    ],
)
def test_snapshot_is_due_by_time_or_records(
    interval: int | None, records: int | None, new: int, since: int, due: bool
) -> None:
    policy = SnapshotPolicy(interval_ms=interval, records=records)
    assert is_due(policy, Progress(new, since)) is due


# --- Publishing -----------------------------------------------------------------------------------


def test_first_snapshot_creates_latest() -> None:
    machine = publication(10)
    assert machine.start() == Read()
    write = machine.on_read(None)
    assert write == Write(latest(1, 10), None)
    assert machine.on_written(latest(1, 10)) == Published(latest(1, 10), ())


def test_later_snapshot_evicts_oldest() -> None:
    machine = publication(30)
    machine.start()
    assert machine.on_read((latest(7, 20, 10), "tag")) == Write(latest(8, 30, 20), "tag")
    done = machine.on_written(latest(8, 30, 20))
    assert done == Published(latest(8, 30, 20), (snapshot(10),))


def test_pinned_snapshots_are_kept() -> None:
    machine = publication(40, retain=1, pinned=(10,))
    machine.start()
    assert machine.on_read((latest(7, 30, 20, 10), "t")) == Write(latest(8, 40, 10), "t")
    done = machine.on_written(latest(8, 40, 10))
    assert isinstance(done, Published)
    assert done.evicted == (snapshot(30), snapshot(20))
    assert done.latest.archived_lsn == 10


@pytest.mark.parametrize("found", [(30,), (31, 5), (99,)])
def test_snapshot_is_superseded_by_newer_one(found: tuple[int, ...]) -> None:
    machine = publication(30)
    machine.snapshot = snapshot(30, "mine")
    machine.start()
    assert machine.on_read((latest(7, *found), "tag")) == Superseded(latest(7, *found))


def test_conflict_restarts_publication() -> None:
    machine = publication(30)
    machine.start()
    machine.on_read((latest(7, 20), "old"))
    assert machine.on_failed() == Read()
    assert machine.on_read((latest(8, 25, 20), "new")) == Write(latest(9, 30, 25), "new")
    assert machine.on_failed() == Read()
    assert machine.on_read((latest(9, 35, 25), "newer")) == Superseded(latest(9, 35, 25))


def test_lost_response_of_successful_write() -> None:
    machine = publication(30)
    machine.start()
    machine.on_read((latest(7, 20, 10), "old"))
    assert machine.on_unclear() == Read(100)
    found = latest(8, 30, 20)
    assert machine.on_read((found, "new")) == Published(found, (snapshot(10),))


def test_published_snapshot_counts_despite_newer_one() -> None:
    machine = publication(30)
    machine.start()
    machine.on_read((latest(7, 20, 10), "old"))
    machine.on_unclear()
    found = latest(9, 40, 30)
    outcome = machine.on_read((found, "new"))
    assert isinstance(outcome, Published)
    assert outcome.evicted == (snapshot(10),)


def test_lost_request_is_written_again() -> None:
    machine = publication(30)
    machine.start()
    first = machine.on_read((latest(7, 20), "old"))
    machine.on_unclear()
    assert machine.on_read((latest(7, 20), "old")) == first


def test_retries_back_off_and_end() -> None:
    machine = publication(30)
    machine.start()
    delays: list[int] = []
    step = machine.on_unclear()
    while isinstance(step, Read):
        delays.append(step.delay_ms)
        step = machine.on_unclear()
    assert isinstance(step, GaveUp)
    assert len(delays) == PUBLISH_ROUNDS_MAX - 1
    assert delays == sorted(delays)
    assert delays[-1] == PUBLISH_RETRY_MS_MAX


@pytest.mark.parametrize(
    ("before", "after"),
    [
        (latest(7, 20), latest(8, 20)),
        (latest(7, 20), latest(8, 19)),
        (latest(7, 20), latest(9, 30)),
        (latest(7, 20), latest(8)),
        (latest(7, 20), latest(8, 30, 40)),
        (latest(7, 20, 15), latest(8, 30, 10)),
        (None, latest(2, 30)),
        (latest(7, 20), msgspec.structs.replace(latest(8, 30), partition=1)),
        (latest(7, 20), msgspec.structs.replace(latest(8, 30), fingerprint="cd" * 16)),
    ],
)
def test_latest_never_goes_back(before: Latest | None, after: Latest) -> None:
    with pytest.raises(InvariantViolation):
        check_successor(before, after)


@pytest.mark.parametrize(
    ("stored", "expected"),
    [
        ((latest(7, 20, 10), "tag"), Write(latest(8, 30, 20), "tag")),
        ((latest(7, 25, 20), "tag"), Outdated()),
        (None, Outdated()),
        ((latest(8, 30, 20), "tag"), Published(latest(8, 30, 20), ())),
    ],
    ids=["newest", "replaced", "lost", "replaced by this snapshot"],
)
def test_snapshot_is_published_only_directly_after_its_base(stored, expected) -> None:
    assert replace(publication(30), base="id20").on_read(stored) == expected


def test_snapshot_that_is_still_listed_is_not_reported_as_evicted() -> None:
    machine = publication(30)
    machine.on_read((latest(7, 20, 10), "old"))
    machine.on_unclear()
    found = latest(9, 30, 20, 10)
    assert machine.on_read((found, "new")) == Published(found, ())


def test_invalid_successor_is_never_written() -> None:
    with pytest.raises(InvariantViolation):
        publication(30).on_read((replace(latest(7, 20), partition=1), "tag"))


# --- Deleting -------------------------------------------------------------------------------------

NOW = 10 * SNAPSHOT_ORPHAN_MS
OLD = NOW - SNAPSHOT_ORPHAN_MS


def listed(lsn: int, id: str, modified_ms: int = OLD) -> list[ListedObject]:
    return [
        ListedObject(chunk_key(2, lsn, id, 0), 5, OLD),
        ListedObject(manifest_key(2, lsn, id), 5, modified_ms),
    ]


def test_orphans_are_unpublishable_snapshots() -> None:
    objects = [
        *listed(30, "id30"),  # published
        *listed(20, "id20"),  # published
        *listed(25, "between"),
        *listed(10, "evicted"),
        *listed(30, "same"),
        *listed(31, "ahead"),  # may still be published
        *listed(12, "fresh", OLD + 1),  # an upload may be in progress
        ListedObject("p/2/s/what.is-this", 1, 0),
        ListedObject("p/2/s/x-y/manifest.json", 1, 0),
    ]
    found = find_orphans(objects, latest(3, 30, 20), NOW)
    assert found == [(10, "evicted"), (25, "between"), (30, "same")]


def test_no_orphans_without_latest() -> None:
    assert find_orphans(listed(10, "a"), None, NOW) == []


def test_snapshot_in_a_set_is_not_an_orphan() -> None:
    assert find_orphans(listed(10, "a"), latest(3, 30), NOW, frozenset({"a"})) == []


def test_any_recent_object_protects_an_upload() -> None:
    assert find_orphans(reversed(listed(10, "a", OLD + 1)), latest(3, 30), NOW) == []


KINDS = {"s": "scheduled", "q": "requested", "r": "restart"}


def sets(kinds: str, lsn: int = 1) -> list[SnapshotSet]:
    """Returns a set for each letter in ``KINDS``. Only the first one is at ``lsn``."""
    return [
        replace(
            make_set([SetMember(0, Retained("a", 1 if index else lsn, 1, 0, 1, ""))]),
            id=str(index),
            created_ms=0,
            set_kind=KINDS[letter.lower()],
        )
        for index, letter in enumerate(kinds)
    ]


STAND_INS = {
    "first set": ([], 100, True),
    "within the interval": (sets("qs", lsn=2), 101, False),
    "interval has passed": (sets("qs", lsn=2), 100, True),
    "nothing has changed": (sets("qs"), 100, False),
    "schedule wasn't postponed": (sets("ss", lsn=2), 100, False),
    "enough records": (sets("rs", lsn=51), 101, True),
    "no interval": (sets("rs", lsn=2), None, False),
}


@pytest.mark.parametrize(
    ("recent", "interval_ms", "expected"), STAND_INS.values(), ids=list(STAND_INS)
)
def test_other_sets_evict_no_faster_than_the_schedule(recent, interval_ms, expected) -> None:
    policy = SnapshotPolicy(interval_ms=interval_ms, records=50)
    assert stands_in_for_schedule(policy, recent, 2, now_ms=100) is expected


@pytest.mark.parametrize("kinds", ["", "SSs", "QQqRSSq", "RQRrrQSqS", "QSRSr"])
def test_set_displaces_only_its_own_kind(kinds: str) -> None:
    """The sets in upper case are retained."""
    expected = [each for each, letter in zip(sets(kinds), kinds, strict=True) if letter.isupper()]
    assert newest_sets(sets(kinds), 2) == expected
