"""Finding the increments after a set, despite stale listings, damage and retention."""

from pathlib import Path
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.node.snapshots.sample_destination import Destination
from tests.support.snapshot_tails import CHAIN, LATER_CHAIN, Chain

from perdure.core.errors import ObjectStoreUnavailable, SnapshotDamaged, SnapshotForeign
from perdure.node.snapshots.formats.increment_format import increment_key
from perdure.node.snapshots.formats.log_tail import Tail, list_increments_from
from perdure.node.snapshots.formats.snapshot_files import put_set
from perdure.node.snapshots.formats.snapshot_format import (
    ChainPosition,
    Retained,
    SetMember,
    set_key,
)
from perdure.storage.object_store import DirectoryStore


class LaggingStore(DirectoryStore):
    """Omits the keys in ``unlisted`` from its listings, and records what is read."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.unlisted, self.unreachable, self.reads = set(), set(), set()

    def list(self, prefix, after=""):
        return (item for item in super().list(prefix, after) if item.key not in self.unlisted)

    def get(self, key):
        if key in self.unreachable:
            raise ObjectStoreUnavailable("timed out")
        self.reads.add(key)
        return super().get(key)


@pytest.fixture
def chain(tmp_path: Path) -> Chain:
    return Chain(LaggingStore(tmp_path))


@pytest.mark.parametrize("downloads_max", [1, 3])
def test_stale_listing_hides_no_increment(chain: Chain, downloads_max: int) -> None:
    keys = [chain.append() for _ in range(5)]
    chain.store.unlisted = {keys[1], *keys[3:]}
    increments = Tail(chain.store, chain.document, downloads_max).read()
    assert [each.position.number for each in increments] == [1, 2, 3, 4, 5]


def test_downloads_stay_close_to_the_reader(chain: Chain) -> None:
    keys = [chain.append() for _ in range(5)]
    next(Tail(chain.store, chain.document, 2).read())
    assert chain.store.reads.isdisjoint(keys[2:])


def test_outage_is_never_accepted_as_damage(chain: Chain) -> None:
    chain.store.unreachable = {chain.append()}
    with pytest.raises(ObjectStoreUnavailable):
        list(Tail(chain.store, chain.document).read(accepts_loss=True))


def test_retention_is_never_accepted_as_damage(chain: Chain) -> None:
    key = chain.append()
    tail = Tail(chain.store, chain.document)
    chain.store.delete(set_key(chain.document.name))
    chain.store.delete(key)
    with pytest.raises(SnapshotDamaged, match="was replaced"):
        list(tail.read(accepts_loss=True))


def test_set_that_outlives_its_increments_is_overtaken(chain: Chain) -> None:
    key = chain.append()
    put_set(chain.store, replace(chain.document, created_ms=1000, log=ChainPosition(CHAIN, 2)))
    Tail(chain.store, chain.document).check_newest()
    chain.store.delete(key)
    with pytest.raises(SnapshotDamaged, match="was replaced"):
        Tail(chain.store, chain.document).check_newest()


def test_first_chain_after_an_upgrade_counts_as_later(chain: Chain) -> None:
    chain.append(position=ChainPosition(LATER_CHAIN, 0))
    tail = Tail(chain.store, replace(chain.document, log=None))
    assert tail.has_later_chain and not tail.numbers


@pytest.mark.parametrize("registers", [None, (b"services", {})])
def test_increment_without_records_changes_only_registers(chain: Chain, registers) -> None:
    chain.append(records=(), registers=registers, is_final=True)
    assert Tail(chain.store, chain.document).has_changes() == (registers is not None)


def make_chain(length: int = 5, missing: tuple[int, ...] = ()) -> Chain:
    """Returns a set from millisecond 7, followed by one increment per second."""
    chain = Chain(Destination())
    for number in range(1, length + 1):
        key = chain.append()
        if number in missing:
            chain.store.delete(key)
    return chain


def tail_of(chain: Chain, **changes) -> Tail:
    return Tail(chain.store, replace(chain.document, **changes), downloads_max=1)


def test_tail_includes_only_its_own_chain_from_the_set_onwards() -> None:
    chain, start = make_chain(), ChainPosition(CHAIN, 4)
    assert [each.number for each in list_increments_from(chain.store, start)] == [4, 5]
    assert len(list_increments_from(chain.store, None)) == 5
    assert not tail_of(chain).has_later_chain
    chain.append(position=ChainPosition(LATER_CHAIN, 9))
    tail = tail_of(chain, log=start)
    assert tail.numbers == range(4, 6)
    assert tail.has_later_chain


def test_empty_listing_hides_not_even_a_damaged_increment() -> None:
    chain = make_chain(2)
    chain.store.errors[chain.append()] = SnapshotDamaged("failed the integrity check")
    chain.store.unlisted = set(chain.store.bucket.objects)
    assert tail_of(chain).numbers == range(1, 4)


@pytest.mark.parametrize(("epoch", "expected"), [(5, True), (6, False)])
def test_set_without_a_chain_supersedes_only_earlier_epochs(epoch: int, expected: bool) -> None:
    members = (SetMember(0, Retained("a", 10, epoch, 7, 1, "")),)
    assert tail_of(make_chain(), log=None, members=members).has_later_chain == expected


def test_gap_ends_the_tail_only_if_the_loss_is_accepted() -> None:
    tail = tail_of(make_chain(missing=(3,)))
    with pytest.raises(SnapshotDamaged, match="first 2 of 5"):
        list(tail.read())
    assert [each.position.number for each in tail.read(accepts_loss=True)] == [1, 2]
    assert tail.recovery_ms == 2000
    assert tail.damage is not None


def test_listed_increment_that_disappears_is_reported() -> None:
    chain = make_chain(1)
    key = chain.append()
    chain.store.race(lambda: chain.store.delete(key), after_requests=1)
    with pytest.raises(SnapshotDamaged, match="is missing"):
        list(tail_of(chain).read())


def test_foreign_increment_is_never_accepted_as_damage() -> None:
    chain = make_chain(0)
    chain.append(fingerprint="ee" * 16)
    with pytest.raises(SnapshotForeign):
        list(tail_of(chain).read(accepts_loss=True))


@pytest.mark.parametrize(("cut_ms", "recovery_ms", "state_ms"), [(None, 7, 9), (8, 8, 8)])
def test_empty_tail_recovers_the_time_of_its_set(cut_ms, recovery_ms, state_ms) -> None:
    members = (SetMember(0, Retained("a", 10, 5, 9, 1, "")),)
    tail = tail_of(make_chain(0), cut_ms=cut_ms, members=members)
    assert (tail.recovery_ms, tail.is_final) == (recovery_ms, False)
    tail.stop_at(500, None)
    assert tail.recovery_ms == state_ms


def test_skipping_to_the_end_finds_gaps_without_reading_listed_increments() -> None:
    chain = make_chain(0)
    chain.store.put(first := chain.append(), b"?")
    chain.append(is_final=True)
    (tail := tail_of(chain)).skip_to_end()
    assert (tail.recovery_ms, tail.is_final) == (2000, True)
    chain.store.delete(first)
    with pytest.raises(SnapshotDamaged):
        tail_of(chain).skip_to_end()


@pytest.mark.parametrize(
    ("missing", "until_ms", "count"),
    [((), 999, 0), ((), 1000, 1), ((), 2999, 2), ((), 9000, 5), ((3,), 2000, 2), ((1,), 7, 0)],
)
def test_tail_stops_at_the_last_increment_by_the_requested_time(missing, until_ms, count) -> None:
    tail = tail_of(make_chain(missing=missing))
    tail.stop_at(until_ms, None)
    assert len(list(tail.read())) == count


@pytest.mark.parametrize(("missing", "second"), [((3,), 2), ((2, 3), 1), ((1,), 0)])
def test_time_after_a_gap_is_rejected_with_the_last_restorable_time(missing, second) -> None:
    with pytest.raises(SnapshotDamaged, match=f"00:00:0{second}"):
        tail_of(make_chain(missing=missing)).stop_at(4500, None)


def test_going_back_in_time_does_not_accept_earlier_damage() -> None:
    chain = make_chain()
    (tail := tail_of(chain)).stop_at(4000, None)
    chain.store.delete(increment_key(ChainPosition(CHAIN, 2)))
    with pytest.raises(SnapshotDamaged, match="requested time"):
        list(tail.read(accepts_loss=True))


@pytest.mark.parametrize(
    ("until_ms", "next_set", "has_later_chain", "expected"),
    [
        (5001, None, False, False),
        (5001, None, True, True),
        (5000, None, True, False),
        (4500, None, True, False),
        (5001, (CHAIN, 6), True, False),
        (5001, (CHAIN, 7), False, True),
        (5001, (LATER_CHAIN, 0), False, True),
    ],
)
def test_changes_may_be_missing_only_after_an_interrupted_chain(
    until_ms, next_set, has_later_chain, expected
) -> None:
    chain = make_chain()
    if has_later_chain:
        chain.append(position=ChainPosition(LATER_CHAIN, 0))
    following = replace(chain.document, log=ChainPosition(*next_set)) if next_set else None
    (tail := tail_of(chain)).stop_at(until_ms, following)
    assert tail.may_lack_changes == expected


def test_set_without_a_chain_overtakes_only_older_sets_with_a_chain() -> None:
    chain = make_chain()
    chain.store.unlisted.add(set_key(chain.document.name))
    put_set(chain.store, replace(chain.document, created_ms=6, log=None))
    tail_of(chain).check_newest()
    put_set(chain.store, replace(chain.document, created_ms=8, log=None))
    tail_of(chain, log=None).check_newest()
    with pytest.raises(SnapshotDamaged, match="was replaced"):
        tail_of(chain).check_newest()


@pytest.mark.parametrize(
    ("ignored", "expected"),
    [
        ({"skip": 1}, True),
        ({"skip": 2}, False),
        ({"after_ms": 1999}, True),
        ({"after_ms": 2000}, False),
    ],
)
def test_only_later_records_count_as_changes(ignored: dict, expected: bool) -> None:
    chain = make_chain(2)
    chain.append(records=())
    assert tail_of(chain).has_changes(**ignored) == expected


def test_damaged_tail_may_have_changes() -> None:
    chain = make_chain(1, missing=(1,))
    chain.append(records=())
    assert tail_of(chain).has_changes()


def test_sequential_downloads_use_no_threads() -> None:
    with patch("perdure.node.snapshots.formats.log_tail.start_thread", side_effect=AssertionError):
        assert len(list(tail_of(make_chain()).read())) == 5
