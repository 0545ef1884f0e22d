"""Pinned sets outlive retention, an upgrade pins its last set, and erasure waits for operators."""

import asyncio

import pytest
from msgspec.structs import asdict, replace
from tests.node.snapshots.sample_destination import FINGERPRINT, Destination, save, upload
from tests.node.snapshots.scheduler_harness import SchedulerHarness, play
from tests.simulation.harness.node.simulated_node import PARTITIONS
from tests.support.snapshot_generations import save_set

from perdure.core.errors import (
    ErasedDataPinned,
    ObjectStoreUnavailable,
    SnapshotForeign,
    SnapshotNotFound,
)
from perdure.core.limits import SNAPSHOT_ORPHAN_MS
from perdure.engine.tables.scrubs import SCRUB_KEY
from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    read_generations,
    start_generation,
)
from perdure.node.snapshots.formats.snapshot_files import list_sets, read_set
from perdure.node.snapshots.formats.snapshot_format import (
    PIN_KINDS,
    PINS_PREFIX,
    Pin,
    Retained,
    SetMember,
    SnapshotSet,
    pin_key,
    set_key,
)
from perdure.node.snapshots.pruning import pins
from perdure.node.snapshots.pruning.generation_pruning import (
    delete_abandoned,
    prune_erased,
    prune_expired,
)
from perdure.node.snapshots.pruning.retention import GENERATION_RETENTION_MS
from perdure.node.snapshots.restore.restore import verify_set
from perdure.node.snapshots.sets.pin_keeper import PinKeeper
from perdure.node.snapshots.sets.repository import SnapshotRepository
from perdure.node.upkeep.scrubber import schedule_scrub


def make_set(number: int, software: str, apply_version: int) -> SnapshotSet:
    return SnapshotSet(
        fingerprint="f",
        id=str(number),
        cluster="c",
        created_ms=number,
        software=software,
        members=(SetMember(0, Retained("a", number, 1, number, 1, "", apply_version)),),
        registry=b"",
    )


@pytest.mark.parametrize(
    ("history", "expected"),
    [
        ([], []),
        ([("0.7.0", 7), ("0.7.0", 7)], []),
        ([("0.6.0", 0), ("0.6.0", 0)], [1]),
        ([("0.6.0", 0), ("0.7.0", 7)], [0]),
        ([("0.7.0", 0), ("0.7.0", 6)], []),
        ([("0.7.0", 6), ("0.7.0", 6), ("0.7.0", 7)], [1]),
        ([("0.6.0", 0), ("0.7.0", 6), ("0.7.0", 7)], [0, 1]),
        ([("0.10.0", 7)], []),
    ],
    ids=["empty", "none", "started", "single", "rolling", "finalized", "both", "later release"],
)
def test_last_set_before_each_step_of_an_upgrade_is_chosen(
    history: list[tuple[str, int]], expected: list[int]
) -> None:
    recent = [make_set(number, *each) for number, each in enumerate(history)][::-1]
    assert sorted(each.created_ms for each in pins.sets_to_pin(recent, "0.7.0")) == expected
    assert not pins.sets_to_pin([replace(each, was_pinned=True) for each in recent], "0.7.0")


def stored(harness: SchedulerHarness) -> list[str]:
    """Returns the names of all sets, after checking that each can be restored."""
    documents = list(list_sets(harness.store, harness.life.host.identity.fingerprint.hex()))
    for document in documents:
        verify_set(harness.store, document, lambda _: None)
    return [document.name for document in documents]


def pin_keys(harness: SchedulerHarness) -> list[str]:
    return [key for key in harness.bucket.objects if key.startswith(PINS_PREFIX)]


async def tidy(harness: SchedulerHarness) -> None:
    """Deletes everything that a node would delete in the following days."""
    harness.bucket.objects = {
        key: (content, modified_ms - SNAPSHOT_ORPHAN_MS)
        for key, (content, modified_ms) in harness.bucket.objects.items()
    }
    harness.reopen()
    await harness.take_changed()


async def upgraded(harness: SchedulerHarness) -> SnapshotSet:
    """Returns the last set of one release, and continues with the next release."""
    harness.software = "0.6.0"
    await harness.open()
    await harness.work()
    last = await harness.take_changed(2)
    harness.software = "0.7.0"
    harness.reopen()
    return last


async def erase(harness: SchedulerHarness, delay_ms: int = 0) -> dict[int, int]:
    await schedule_scrub(harness.life.host.gateway, delay_ms)
    stores = (led.processor.store for led in harness.life.host.partitions)
    return {
        p: scrub.lsn for p, store in enumerate(stores) if (scrub := store.scrubs.get(SCRUB_KEY))
    }


@pytest.mark.slow
@pytest.mark.parametrize("retain", [1, 2, 3])
def test_pinned_set_survives_pruning_and_delays_no_trimming(retain: int) -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open(retain=retain)
        pinned = await harness.take_changed()
        for _ in range(2):
            assert (await scheduler.pins.pin("newest")).name == pinned.name
        await harness.work()
        oldest_retained = await harness.take_changed(2)
        await harness.take_changed(max(retain, 2) - 1)
        assert len(stored(harness)) == max(retain, 2) + 1
        assert [scheduler.archived_lsn(p) for p in range(PARTITIONS)] == [
            member.snapshot.lsn for member in oldest_retained.members
        ]
        await tidy(harness)
        assert stored(harness)[-1] == pinned.name

        for _ in range(2):
            await harness.scheduler.pins.unpin(pinned.name)
        await harness.take_changed()
        await tidy(harness)
        assert pinned.name not in stored(harness)
        assert harness.snapshot_ids().isdisjoint(each.snapshot.id for each in pinned.members)

    play(body)


def test_dry_runs_and_unknown_sets_change_nothing() -> None:
    async def body(harness: SchedulerHarness) -> None:
        keeper = (await harness.open()).pins
        with pytest.raises(SnapshotNotFound, match="snapshots create"):
            await keeper.pin("newest")
        name = (await harness.take_changed()).name
        for unknown in ("other", "../cluster", f"0-pin-{name}.manual"):
            with pytest.raises(SnapshotNotFound, match="snapshots list"):
                await keeper.pin(unknown)
        await keeper.pin(name, dry_run=True)
        assert not pin_keys(harness)
        await keeper.pin(name)
        await keeper.unpin(name, dry_run=True)
        assert pin_keys(harness)

    play(body)


def test_pin_that_loses_the_race_with_retention_is_withdrawn() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        pin = pins.make_pin(harness.store, await harness.take_changed(), "manual", 0)
        await harness.take_changed(2)
        with pytest.raises(SnapshotNotFound, match="deleted before"):
            pins.save_pin(harness.store, pin)
        assert not pin_keys(harness)

    play(body)


def test_set_that_an_older_node_has_deleted_is_put_back() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        pinned = await harness.take_changed()
        await scheduler.pins.pin(pinned.name)
        harness.bucket.delete(set_key(pinned.name))
        assert read_set(harness.store, pinned.name, pinned.fingerprint) == pinned
        await harness.take_changed(3)
        assert set_key(pinned.name) in harness.bucket.objects

    play(body)


@pytest.mark.parametrize("is_pin_damaged", [True, False], ids=["pin", "set"])
def test_one_damaged_document_neither_loses_the_set_nor_stops_backups(is_pin_damaged: bool) -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        name = (await scheduler.pins.pin((await harness.take_changed()).name)).name
        await harness.take_changed(2)
        harness.bucket.flip(pin_keys(harness)[0] if is_pin_damaged else set_key(name), 0)
        await tidy(harness)
        await harness.take_changed(2)
        assert stored(harness)[2:] == [name]
        await harness.scheduler.pins.unpin(name)
        await harness.take_changed()
        assert not pin_keys(harness)
        assert name not in stored(harness)

    play(body)


def test_upgrade_pins_the_last_set_for_a_week(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pins, "UPGRADE_PIN_MS", 60_000)

    async def body(harness: SchedulerHarness) -> None:
        last = await upgraded(harness)
        await harness.take_changed(3)
        await tidy(harness)
        assert [(pin.name, pin.kind) for pin in harness.scheduler.pins.known] == [
            (last.name, "upgrade")
        ]
        assert stored(harness)[2:] == [last.name]
        await asyncio.sleep(60)
        await harness.take_changed()
        assert len(stored(harness)) == 2
        assert not pin_keys(harness)

    play(body)


def test_automatic_pin_follows_the_previous_release_and_stays_removed() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await upgraded(harness)
        await harness.take_changed()
        harness.software = "0.6.0"  # such a node becomes the controller again
        harness.reopen()
        later = await harness.take_changed()
        harness.software = "0.7.0"
        keeper = harness.reopen().pins
        await keeper.update([later])
        assert [pin.name for pin in keeper.known] == [later.name]
        await keeper.unpin(later.name)
        await harness.reopen().pins.update([later])
        assert not pin_keys(harness)

    play(body)


def test_damaged_set_is_not_pinned_and_blocks_nothing() -> None:
    async def body(harness: SchedulerHarness) -> None:
        last = await upgraded(harness)
        snapshot = last.members[0].snapshot
        harness.bucket.flip(next(k for k in harness.bucket.objects if f"{snapshot.id}/m" in k), 9)
        await harness.take_changed(2)
        assert not pin_keys(harness)

    play(body)


def test_erasure_deletes_an_automatic_pin() -> None:
    async def body(harness: SchedulerHarness) -> None:
        last = await upgraded(harness)
        await harness.take_changed(2)
        assert await harness.scheduler.delete_before({0: 1})  # complete long ago
        assert last.name in stored(harness)
        lsns = await erase(harness)
        await harness.take_changed(2)
        assert await harness.scheduler.delete_before(lsns)
        assert last.name not in stored(harness)

    play(body)


def test_erasure_waits_for_the_manual_pins_that_hold_its_data() -> None:
    async def body(harness: SchedulerHarness) -> None:
        scheduler = await harness.open()
        await harness.work()
        before = await scheduler.pins.pin((await harness.take_changed()).name)
        lsns = await erase(harness, delay_ms=10_000)
        sharing = await scheduler.pins.pin((await harness.take_changed()).name)
        await asyncio.sleep(10)
        assert not await scheduler.delete_before(lsns)  # the regular sets come first
        clean = await scheduler.pins.pin((await harness.take_changed(2)).name)
        for holding in ([before.name, sharing.name], [sharing.name]):
            for _ in range(2):
                with pytest.raises(ErasedDataPinned, match=f"for {', '.join(holding)}$"):
                    await scheduler.delete_before(lsns)
            assert stored(harness)[2:] == holding[::-1]
            await scheduler.pins.unpin(holding[0])
        assert await scheduler.delete_before(lsns)
        assert [pin.name for pin in scheduler.pins.known] == [clean.name]

    play(body)


def test_older_generation_keeps_only_its_manual_pins() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await upgraded(harness)
        pinned = await harness.scheduler.pins.pin((await harness.take_changed()).name)
        source, store = await harness.take_changed(2), harness.store
        repository = harness.writer.ports.repository
        owner = replace(repository.owner, fingerprint="ab" * 16)
        start_generation(store, owner, read_generations(store)[0], source, 0)
        own = OwnGeneration(store, owner)
        save_set(own, owner, 1)
        keeper = PinKeeper(
            SnapshotRepository(replace(repository._ports, store=own), owner, 2), harness.life.clock
        )
        store.delete("cluster.json")  # The pins must be found without it.
        prune_expired(own, GENERATION_RETENTION_MS)
        assert stored(harness) == [pinned.name]

        lsns = {0: 10**9}
        assert prune_erased(own, lsns)
        assert await keeper.holding_erased(lsns) == stored(harness) == [pinned.name]
        await keeper.unpin(pinned.name)
        assert prune_erased(own, lsns)
        assert not any(key.startswith(("p/", "sets/")) for key in harness.bucket.objects)

    play(body)


def test_set_that_is_pinned_while_its_generation_is_deleted_stays_complete() -> None:
    async def body(harness: SchedulerHarness) -> None:
        await harness.open()
        newest = await harness.take_changed(2)
        waiting = [pins.make_pin(harness.store, newest, "manual", 0)]

        def pin_once(_key: str) -> None:
            if waiting:
                pins.save_pin(harness.store, waiting.pop())

        harness.bucket.on_change = pin_once
        assert delete_abandoned(harness.store, "", newest.fingerprint)
        assert stored(harness) == [newest.name]

    play(body)


@pytest.fixture
def store() -> Destination:
    return Destination()


@pytest.fixture
def document(store: Destination) -> SnapshotSet:
    return save(store, upload(store, 10, reuses=(3,)))


def add_pin(store: Destination, document: SnapshotSet, kind: str = "manual") -> Pin:
    pins.save_pin(store, pin := pins.make_pin(store, document, kind, 100))
    return pin


def test_only_an_automatic_pin_expires(store, document) -> None:
    manual, automatic = (add_pin(store, document, kind) for kind in ("manual", "upgrade"))
    assert (manual.expires_ms, manual.was_pinned) == (None, False)
    assert pins.lapsed_pins([manual, automatic], 99 + pins.UPGRADE_PIN_MS) == []
    assert pins.lapsed_pins([manual, automatic], 100 + pins.UPGRADE_PIN_MS) == [automatic]
    assert pins.lapsed_pins([replace(automatic, expires_ms=None)], 0)


@pytest.mark.parametrize(
    ("software", "apply_version", "kind", "has_lapsed"),
    [
        ("0.7.0", 7, "upgrade", True),
        ("0.7.0", 7, "manual", False),
        ("0.7.1", 7, "upgrade", False),
        ("0.7.0", 8, "upgrade", False),
    ],
)
def test_automatic_pin_is_replaced_only_by_one_for_the_same_upgrade(
    software, apply_version, kind, has_lapsed
) -> None:
    older = Pin(**asdict(make_set(1, "0.7.0", 7)), kind="upgrade", expires_ms=9, oldest_lsns=())
    newer = replace(older, **asdict(make_set(2, software, apply_version)), kind=kind)
    assert pins.lapsed_pins([newer, older], 0) == [older] * has_lapsed


def test_pin_holds_erased_data_if_any_of_its_objects_predates_the_erasure(store, document) -> None:
    pin = add_pin(store, document)
    assert pin.oldest_lsns == (3,)
    pin = replace(pin, oldest_lsns=(3, 7))
    assert not pins.holds_erased_data(pin, {0: 3, 1: 7})
    assert pins.holds_erased_data(pin, {0: 4})
    assert pins.holds_erased_data(pin, {1: 8})


def test_pinning_again_does_not_extend_a_pin(store, document) -> None:
    first = pins.pin_for_upgrade(store, document, 100)
    pins.pin_for_upgrade(store, document, 200)
    assert pins.read_pins(store, FINGERPRINT) == [first]


def test_set_that_survives_only_in_a_pin_can_be_pinned_again(store, document) -> None:
    automatic = add_pin(store, document, "upgrade")
    store.delete(set_key(document.name))
    manual = add_pin(store, document)
    assert pins.read_pins(store, FINGERPRINT) == [manual, automatic]


def test_set_is_looked_up_after_its_pin_is_written(store, document) -> None:
    store.bucket.on_change = lambda _: store.delete(set_key(document.name))
    with pytest.raises(SnapshotNotFound):
        add_pin(store, document)
    assert pins.read_pins(store, FINGERPRINT) == []


def test_unpinned_or_deleted_set_is_not_pinned_for_an_upgrade(store, document) -> None:
    manual = add_pin(store, document)
    pins.remove_pin(store, pins.pin_for_upgrade(store, document, 0))
    assert pins.read_pins(store, FINGERPRINT) == [manual]
    pins.remove_pin(store, manual)
    assert pins.pin_for_upgrade(store, document, 0) is None
    store.delete(set_key(document.name))
    assert pins.pin_for_upgrade(store, document, 0) is None


@pytest.mark.parametrize("is_damaged", [False, True], ids=["missing", "damaged"])
def test_unpinning_repairs_the_set_first(store, document, is_damaged) -> None:
    pin = add_pin(store, document)
    store.delete(set_key(document.name))
    if is_damaged:
        store.put(set_key(document.name), b"?")
    pins.remove_pin(store, pin)
    assert pins.read_pins(store, FINGERPRINT) == []
    assert read_set(store, document.name, FINGERPRINT) == document


@pytest.mark.parametrize("requests", [0, 1])
def test_repair_does_not_revive_a_set_that_was_unpinned_and_deleted(
    store, document, requests
) -> None:
    pin = add_pin(store, document, "upgrade")
    store.race(store.bucket.objects.clear, after_requests=requests)
    pins.repair_set(store, pin)
    assert set_key(document.name) not in store


@pytest.mark.parametrize("kind", PIN_KINDS)
def test_repair_does_not_rewrite_an_up_to_date_set(store, document, kind) -> None:
    pins.repair_set(store, pin := add_pin(store, document, kind))
    store.bucket.on_change = pytest.fail
    pins.repair_set(store, pin)


@pytest.mark.parametrize(
    ("kind", "expires_ms"), [("manual", None), ("upgrade", 10 + pins.UPGRADE_PIN_MS)]
)
def test_damaged_pin_is_rebuilt_and_affected_by_any_erasure(
    store, document, kind, expires_ms
) -> None:
    store.put(pin_key(document.name, kind), b"?")
    [pin] = pins.read_pins(store, FINGERPRINT)
    assert (pin.members, pin.kind, pin.expires_ms) == (document.members, kind, expires_ms)
    assert pins.holds_erased_data(pin, {0: 1})
    store.put(set_key(document.name), b"?")
    assert pins.read_pins(store, FINGERPRINT) == []


def test_pin_that_is_removed_after_the_listing_is_ignored(store, document) -> None:
    pin = add_pin(store, document)
    store.race(lambda: pins.remove_pin(store, pin), after_requests=1)
    assert pins.read_pins(store, FINGERPRINT) == []


def test_foreign_or_unreachable_pin_is_not_ignored(store, document) -> None:
    add_pin(store, document)
    with pytest.raises(SnapshotForeign):
        pins.read_pins(store, "ee" * 16)
    store.errors[pin_key(document.name, "manual")] = ObjectStoreUnavailable("timed out")
    with pytest.raises(ObjectStoreUnavailable):
        pins.read_pins(store, FINGERPRINT)
