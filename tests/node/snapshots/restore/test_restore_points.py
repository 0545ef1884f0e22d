"""Selecting the last state that was saved by a given time."""

from pathlib import Path

import pytest
from msgspec import msgpack
from msgspec.structs import astuple, replace
from tests.support.snapshot_generations import SECOND, restored, save_set
from tests.support.snapshot_tails import CHAIN, LATER_CHAIN, Chain, counter_record

from perdure.core.errors import SnapshotDamaged, SnapshotNotFound
from perdure.core.timestamps import format_time
from perdure.node.registry.model import Deployment, Registry
from perdure.node.snapshots.destination.generations import read_generations
from perdure.node.snapshots.formats.increment_format import increment_key
from perdure.node.snapshots.formats.snapshot_files import put_set
from perdure.node.snapshots.formats.snapshot_format import (
    ChainPosition,
    Predecessor,
    Retained,
    SetMember,
    set_key,
)
from perdure.node.snapshots.restore.restore_loss import describe_gaps
from perdure.node.snapshots.restore.restore_points import list_periods, select_backup
from perdure.storage.object_store import DirectoryStore


@pytest.fixture
def chain(tmp_path: Path) -> Chain:
    """A set from millisecond 7, and increments from seconds 1 to 5."""
    chain = Chain(DirectoryStore(tmp_path))
    for _ in range(5):
        chain.append()
    return chain


def reached(chain: Chain, until_ms: int, name: str | None = None) -> int | None:
    try:
        tail = select_backup(chain.store, name, until_ms).tail
    except SnapshotNotFound:
        return None
    list(tail.read(accepts_loss=True))
    return tail.recovery_ms


def periods(chain: Chain) -> list[tuple]:
    return list(map(astuple, list_periods(chain.store, read_generations(chain.store)[-1])))


def add_set(chain: Chain, created_ms: int, position: tuple[str, int], **fields) -> None:
    log = ChainPosition(*position)
    put_set(chain.store, replace(chain.document, created_ms=created_ms, log=log, **fields))


def delete(chain: Chain, *numbers: int) -> None:
    for number in numbers:
        chain.store.delete(increment_key(ChainPosition(CHAIN, number)))


def members(created_ms: int) -> tuple[SetMember]:
    return (SetMember(0, Retained("a", 10, 1, created_ms, 4, "")),)


def test_last_state_at_or_before_the_time_is_selected(chain: Chain) -> None:
    add_set(chain, 3000, (CHAIN, 4))
    expected = {6: None, 7: 7, 999: 7, 1000: 1000, 2999: 2000, 3500: 3000, 4000: 4000, 9000: 5000}
    assert {time: reached(chain, time) for time in expected} == expected
    assert periods(chain) == [(7, 5000)]


@pytest.mark.parametrize("fields", [{"cut_ms": 3000}, {"members": members(3100)}])
def test_set_that_was_frozen_after_the_time_is_not_used(chain: Chain, fields: dict) -> None:
    add_set(chain, 2500, (CHAIN, 4), **fields)
    assert reached(chain, 2600) == 2000


@pytest.mark.parametrize("successor", ["set", "chain", "generation"])
def test_pin_does_not_stand_in_for_deleted_states(chain: Chain, successor: str) -> None:
    chain.store.delete(set_key(chain.document.name))
    add_set(chain, 7, (CHAIN, 1), members=members(7))
    delete(chain, *range(1, 3 if successor == "set" else 6))
    if successor == "generation":
        restored(chain.store, SECOND, chain.document, 6000)
    else:
        add_set(chain, 2000, (CHAIN if successor == "set" else LATER_CHAIN, 3))
    assert (reached(chain, 7), reached(chain, 1500)) == (7, None)
    assert periods(chain)[0] == (7, 7)


def test_gap_is_not_listed_and_is_restored_with_a_warning(chain: Chain) -> None:
    add_set(chain, 9000, (LATER_CHAIN, 0))
    assert reached(chain, 8000) == 5000
    assert periods(chain) == [(7, 5000), (9000, 9000)]
    assert select_backup(chain.store, None, 6000).tail.may_lack_changes
    assert not select_backup(chain.store, None, 4500).tail.may_lack_changes


def test_older_state_does_not_stand_in_for_a_displaced_set(chain: Chain) -> None:
    displaced = Predecessor(replace(chain.document, created_ms=2000).name, has_tail=True)
    add_set(chain, 9000, (LATER_CHAIN, 0), predecessor=displaced)
    assert (reached(chain, 5000), reached(chain, 6000)) == (5000, None)


def test_damage_matters_only_before_the_time(chain: Chain) -> None:
    delete(chain, 3)
    assert (reached(chain, 1500), reached(chain, 2000)) == (1000, 2000)
    for until_ms in (2500, 5000):
        with pytest.raises(SnapshotDamaged, match="00:00:02"):
            reached(chain, until_ms)


def test_set_selects_the_generation(chain: Chain) -> None:
    newer = save_set(restored(chain.store, SECOND, chain.document, 6000), SECOND, 8000)
    assert [reached(chain, time) for time in (4500, 7000, 9000)] == [4000, None, 8000]
    assert reached(chain, 9000, chain.document.name) == 5000
    assert reached(chain, 4500, newer.name) is None


@pytest.mark.parametrize(("end", "expected"), [(6, [(7, 9000)]), (7, [(7, 5000), (9000, 9000)])])
def test_period_ends_where_increments_do_not_reach_the_next_set(chain, end, expected) -> None:
    add_set(chain, 9000, (CHAIN, end))
    assert periods(chain) == expected


def test_late_increment_is_restored_up_to_the_time(chain: Chain) -> None:
    records = tuple(map(counter_record, (6, 7, 8)))
    chain.append(records=records, closed_ms=20_000)
    assert [reached(chain, time) for time in (5999, 6000, 7999, 9000)] == [5000, 6000, 7000, 8000]
    *_, part = select_backup(chain.store, None, 7999).tail.read()
    assert (part.records, part.rest) == (records[:2], records[2:])


@pytest.mark.parametrize(("deployed_ms", "registers_ms"), [(7000, 20_000), (7001, 5000)])
def test_late_registers_are_restored_only_for_an_earlier_deployment(
    chain: Chain, deployed_ms: int, registers_ms: int
) -> None:
    deployment = Deployment("dp", "http://a", "HTTP/2.0", True, 1, 1, deployed_ms, {})
    registers = msgpack.encode(Registry({"dp": deployment})), {}
    chain.length = 4
    chain.append(registers=(msgpack.encode(Registry()), {}))
    chain.append(registers=registers, closed_ms=20_000)
    backup = select_backup(chain.store, None, 7000)
    *_, part = backup.tail.read()
    assert part.registers == (registers if deployed_ms == 7000 else None)
    (warning,) = describe_gaps(backup, backup.tail)
    assert format_time(registers_ms) in warning
