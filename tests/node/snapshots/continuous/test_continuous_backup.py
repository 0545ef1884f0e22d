"""What a simulated node uploads in between sets, what it reports, and what it deletes."""

import asyncio
from pathlib import Path
from unittest import mock

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode
from tests.node.snapshots.scheduler_harness import SchedulerHarness
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.object_store import BucketFaults
from tests.support.snapshot_sets import find_set

from perdure.cluster.metadata.register_store import Versioned
from perdure.core.errors import ErasedDataPinned, ObjectStoreUnavailable, SnapshotNotFound
from perdure.core.task_set import cancel_and_wait
from perdure.engine.commands.apply_version import APPLY_VERSION
from perdure.node.config.model import Config, SnapshotsConfig
from perdure.node.snapshots import scheduler
from perdure.node.snapshots.continuous import backup_queue, continuous_backup
from perdure.node.snapshots.destination.generations import read_generations
from perdure.node.snapshots.destination.takeover import survey
from perdure.node.snapshots.formats.increment_format import (
    Increment,
    chain_name,
    decode_increment,
    increment_key,
)
from perdure.node.snapshots.formats.snapshot_format import ChainPosition, manifest_key, set_key
from perdure.node.snapshots.policy import SnapshotPolicy
from perdure.node.snapshots.pruning import increment_pruning
from perdure.node.snapshots.pruning.increment_pruning import list_increments
from perdure.node.snapshots.restore.restore import verify_set
from perdure.node.snapshots.restore.restore_points import list_periods, select_backup
from perdure.node.snapshots.sets import repository
from perdure.node.upkeep.scrubber import schedule_scrub
from perdure.storage.object_store import DirectoryStore

_POLICY = SnapshotPolicy(interval_ms=900_000, records=None)
_DOWN = BucketFaults(lost_request=1)


class Node(SchedulerHarness):
    tasks: tuple[asyncio.Task[None], ...] = ()

    async def restart(self, *, has_backup: bool = True, retain: int = 2) -> None:
        await cancel_and_wait(*self.tasks)
        self.has_backup = has_backup
        parts = [self.reopen(_POLICY, retain), *[self.backup] * has_backup]
        self.tasks = tuple(asyncio.ensure_future(each.run()) for each in parts)
        await asyncio.sleep(0.5)

    async def stop(self, *, is_clean: bool = True) -> None:
        await self.scheduler.ensure_chain()
        await cancel_and_wait(*self.tasks)
        await self.backup.finish(10, is_clean=is_clean)

    async def change(self, wait_s: float = 1.1) -> None:
        """Appends a record to every partition."""
        await schedule_scrub(self.life.host.gateway, None)
        await asyncio.sleep(wait_s)

    def hiding_sets(self):
        list_all = self.store.list

        def list_without_sets(*arguments):
            return (each for each in list_all(*arguments) if not each.key.startswith("sets/"))

        return mock.patch.object(self.store, "list", list_without_sets)

    def applied(self) -> dict[int, int]:
        return dict(enumerate(p.processor.store.applied_lsn for p in self.life.host.partitions))

    def increments(self) -> list[Increment]:
        fingerprint = self.life.host.identity.fingerprint.hex()
        return [
            decode_increment(self.bucket.objects[increment_key(each)][0], each, fingerprint)
            for each in list_increments(self.store)
        ]

    def assert_backed_up(self, set_index: int = 0) -> None:
        """Checks that a set and its increments hold every applied record exactly once."""
        document = self.scheduler.sets[set_index]
        lsns = {member.partition: member.snapshot.lsn for member in document.members}
        for increment in self.increments():
            if increment.position.chain != document.log.chain or increment.position < document.log:
                continue
            for record in increment.records:
                lsns[record.partition] += 1
                assert record.lsn == lsns[record.partition]
        assert lsns == self.applied()
        assert all(self.backup.is_restorable(*each) for each in lsns.items())
        assert self.backup.statistics().lag_ms == 0


def play(body) -> None:
    async def main(loop: SimLoop) -> None:
        node = Node(loop)
        await node.life.boot()
        await asyncio.sleep(1)
        await node.restart()
        await body(node)
        await cancel_and_wait(*node.tasks)

    run(1, main)


def test_no_increment_straddles_a_set() -> None:
    async def body(node: Node) -> None:
        await asyncio.gather(node.accept(), node.scheduler.create())
        await node.stop()
        node.assert_backed_up(0)
        node.assert_backed_up(1)

    play(body)


def test_idle_node_uploads_only_changed_registers() -> None:
    async def body(node: Node) -> None:
        node.registers["access-used/n1"] = Versioned(1, b"today")
        await asyncio.sleep(10)
        assert node.increments() == []
        del node.registers["access"]
        assert node.backup.statistics().lag_ms > 0
        await asyncio.sleep(10)
        (increment,) = node.increments()
        assert increment.registers == (b"registered", {"access-used/n1": b"today"})

    play(body)


def test_outage_is_reported_and_caught_up_in_one_increment() -> None:
    async def body(node: Node) -> None:
        node.store.faults = _DOWN
        for _ in range(10):
            await node.change(1)
        await asyncio.sleep(1)
        status = node.scheduler.statistics().backup
        assert 11_000 <= status.lag_ms < 12_000
        assert status.failure and status.waiting_bytes
        assert not node.backup.is_restorable(0, node.applied()[0])
        node.store.faults = BucketFaults()
        await asyncio.sleep(10)
        node.assert_backed_up()
        assert len(node.increments()) == 2

    play(body)


def test_hanging_store_leads_to_a_new_chain(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(backup_queue, "INCREMENT_BYTES", 1_000)
    monkeypatch.setattr(backup_queue, "INCREMENTS_WAITING_BYTES_MAX", 4_000)

    async def body(node: Node) -> None:
        first = node.scheduler.sets[0]
        node.backup_thread.hang()
        for _ in range(20):
            await node.change(0.1)
            assert node.backup.statistics().waiting_bytes <= 5_000
        node.backup_thread.resume()
        await node.change(3)
        node.assert_backed_up()
        assert node.scheduler.sets[0].log.chain > first.log.chain

    play(body)


def test_increments_count_only_once_their_set_is_saved() -> None:
    async def body(node: Node) -> None:
        await node.change()
        node.free_bytes = 0
        await node.restart()
        await node.change()
        assert len({each.position.chain for each in node.increments()}) == 2
        assert not node.backup.is_restorable(0, node.applied()[0])
        node.free_bytes = 1 << 40
        await node.stop()
        node.assert_backed_up()

    play(body)


@pytest.mark.parametrize("is_clean", [True, False])
def test_stop_uploads_the_rest(is_clean: bool) -> None:
    async def body(node: Node) -> None:
        await node.change(0)
        await node.stop(is_clean=is_clean)
        node.assert_backed_up()
        assert node.increments()[-1].is_final == is_clean

    play(body)


def test_stop_retries_the_first_set_during_an_outage() -> None:
    async def body(node: Node) -> None:
        node.store.faults = _DOWN
        await node.restart()
        await node.change()
        asyncio.get_running_loop().call_later(25, setattr, node.store, "faults", BucketFaults())
        await node.stop()
        node.assert_backed_up()

    play(body)


def test_failed_set_never_outranks_its_successor(monkeypatch: pytest.MonkeyPatch) -> None:
    """If its write arrived late, a restore would follow a chain that may have been abandoned."""
    delayed = []

    def time_out(store, document) -> None:
        delayed.append(document)
        raise ObjectStoreUnavailable("no response yet")

    async def body(node: Node) -> None:
        with monkeypatch.context() as patch, pytest.raises(ObjectStoreUnavailable):
            patch.setattr(repository, "put_set", time_out)
            await node.scheduler.create()
        node.life.clock.offset_ms -= 60_000
        assert (await node.scheduler.create()).name > delayed[0].name

    play(body)


def test_stop_gives_up_on_a_hanging_store(caplog: pytest.LogCaptureFixture) -> None:
    async def body(node: Node) -> None:
        node.backup_thread.hang()
        await node.change()
        await node.stop()

    play(body)
    assert "snapshots.backup.incomplete" in caplog.text


def test_record_that_halts_its_partition_is_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(node: Node) -> None:
        processor = node.life.host.partitions[0].processor
        monkeypatch.setattr(processor, "_machine", None)
        await asyncio.gather(node.change(), asyncio.sleep(2), return_exceptions=True)
        assert processor.halted is not None
        assert node.increments()
        node.assert_backed_up()

    play(body)


def test_crash_loop_evicts_older_sets_only_after_an_interval() -> None:
    async def body(node: Node) -> None:
        await node.take_changed()
        good = node.scheduler.sets[:]
        for _ in range(4):
            await node.change()
            await node.restart()
            node.assert_backed_up()
        assert node.scheduler.sets[2:] == good
        node.life.clock.offset_ms += _POLICY.interval_ms
        await node.restart()
        assert good[-1] not in node.scheduler.sets

    play(body)


def test_requested_sets_never_shorten_the_history() -> None:
    def first_times(node: Node) -> list[int]:
        return [each.first_ms for each in list_periods(node.store, read_generations(node.store)[0])]

    async def body(node: Node) -> None:
        await node.take_changed()
        await node.change()
        await node.restart()
        before = first_times(node)
        for _ in range(5):
            await node.take_changed(reason="requested")
            await node.change(2)
        kinds = [each.set_kind for each in node.scheduler.sets]
        assert kinds == ["requested", "requested", "restart", "scheduled", "scheduled"]
        assert first_times(node) == before
        assert node.scheduler.archived_lsn(0) == node.scheduler.sets[1].members[0].snapshot.lsn
        node.assert_backed_up(2)

    play(body)


@pytest.mark.parametrize("part", ["", "packs/", "log/"])
def test_clean_stop_replaces_lost_objects(part: str) -> None:
    async def body(node: Node) -> None:
        await node.change(2)
        for key in [key for key in node.bucket.objects if part in key]:
            del node.bucket.objects[key]
        await node.change()
        await node.stop()
        verify_set(node.store, find_set(node.store, None), lambda _: None)
        node.assert_backed_up()

    play(body)


def test_clean_stop_reports_that_it_could_not_check(caplog: pytest.LogCaptureFixture) -> None:
    async def body(node: Node) -> None:
        node.store.faults = _DOWN
        await node.stop()

    play(body)
    assert "snapshots.backup.unchecked" in caplog.text


def test_first_set_does_not_wait_for_garbage_collection() -> None:
    async def body(node: Node) -> None:
        node.bucket.objects[orphan := manifest_key(0, 1, "a")] = (b"", 0)
        await node.restart()
        node.assert_backed_up()
        assert orphan in node.bucket.objects
        await asyncio.sleep(2)
        assert orphan not in node.bucket.objects

    play(body)


def test_increments_are_retained_by_recent_sets_but_not_by_pins() -> None:
    async def body(node: Node) -> None:
        await node.scheduler.pins.pin("newest")
        await node.take_changed(3)
        await node.change(2)
        assert node.increments()[0].position == node.scheduler.sets[1].log
        node.assert_backed_up(1)

    play(body)


def test_increments_of_an_unlisted_set_are_not_deleted() -> None:
    async def body(node: Node) -> None:
        await node.restart()
        await node.change()
        node.bucket.delete(set_key(node.scheduler.sets[0].name))
        await node.restart(has_backup=False)
        await asyncio.sleep(1)
        assert node.scheduler.sets and node.increments()

    play(body)


def test_erasure_waits_for_an_upload_from_before_it() -> None:
    async def body(node: Node) -> None:
        node.backup_thread.hang()
        await schedule_scrub(node.life.host.gateway, 0)
        erased = node.applied()
        await node.take_changed(2)
        assert not await node.scheduler.delete_before(erased)
        node.backup_thread.resume()
        await asyncio.sleep(0.1)
        assert await node.scheduler.delete_before(erased)
        assert all(r.lsn > erased[r.partition] for each in node.increments() for r in each.records)

    play(body)


def test_pruning_waits_for_a_listing_that_shows_the_sets() -> None:
    async def body(node: Node) -> None:
        hidden = await node.take_changed()
        await node.change(2)
        node.store.put(increment_key(stray := replace(hidden.log, chain=chain_name(0, 0, 0))), b"")
        stored = set(list_increments(node.store))
        assert hidden.log in stored
        assert node.scheduler.statistics().deletions_skipped == 0
        with node.hiding_sets():
            await node.restart()
            await asyncio.sleep(5)
        assert set(list_increments(node.store)) == stored
        assert node.scheduler.statistics().deletions_skipped > 0
        await asyncio.sleep(2)
        assert {stray, hidden.log} & set(list_increments(node.store)) == {hidden.log}
        await node.take_changed()
        await asyncio.sleep(2)
        assert hidden.log not in list_increments(node.store)

    play(body)


@pytest.mark.parametrize("has_pin", [False, True])
def test_erasure_deletes_sets_that_were_unlisted_at_startup(has_pin: bool) -> None:
    async def body(node: Node) -> None:
        pin = await node.scheduler.pins.pin("newest", dry_run=not has_pin)
        hidden = await node.take_changed()
        await node.change(2)
        with node.hiding_sets():
            await node.restart()
        await schedule_scrub(node.life.host.gateway, 0)
        erased = node.applied()
        await node.take_changed(2)
        if has_pin:
            with pytest.raises(ErasedDataPinned):
                await node.scheduler.delete_before(erased)
            verify_set(node.store, find_set(node.store, pin.name), lambda _: None)
        else:
            assert await node.scheduler.delete_before(erased)
        assert set_key(hidden.name) not in node.bucket.objects
        await node.change(2)
        node.assert_backed_up(1)

    play(body)


@pytest.mark.parametrize("deleted", ["set", "increments"])
def test_rewind_to_a_deleted_state_is_refused_and_names_the_pin(deleted: str) -> None:
    async def body(node: Node) -> None:
        await node.restart()
        pin = await node.scheduler.pins.pin("newest")
        await node.change(2)
        until_ms = node.life.clock.now_ms()
        await asyncio.sleep(1)
        await node.restart()
        assert select_backup(node.store, None, until_ms).tail.numbers
        if deleted == "set":
            saved_ms = node.increments()[-1].closed_ms
            await node.change(2)
            until_ms = node.life.clock.now_ms() - 1
            await node.restart()
            await node.restart()
        else:  # Nothing has changed, so the pin's snapshots stay published.
            saved_ms = pin.state_ms
            await node.scheduler.create("due")
            await node.scheduler.create("due")
        await asyncio.sleep(2)
        with pytest.raises(SnapshotNotFound, match=pin.name):
            select_backup(node.store, None, until_ms)
        assert select_backup(node.store, None, saved_ms).document.name == pin.name
        periods = list_periods(node.store, read_generations(node.store)[0])
        assert (pin.state_ms, saved_ms) in [(each.first_ms, each.last_ms) for each in periods]

    play(body)


@pytest.mark.parametrize("occasion", ["scrub", "daily"])
def test_pruning_lists_deleted_ranges_only_on_occasion(occasion: str, monkeypatch) -> None:
    monkeypatch.setattr(increment_pruning, "FULL_LISTINGS_MS", 10_000)

    async def body(node: Node) -> None:
        async def take_and_prune() -> None:
            await node.take_changed()
            await asyncio.sleep(2)

        await asyncio.sleep(10)
        await take_and_prune()
        node.store.put(late := increment_key(ChainPosition(chain_name(0, 0, 0), 0)), b"")
        await take_and_prune()
        assert late in node.bucket.objects
        assert list_increments(node.store)[1] == node.scheduler.sets[1].log
        if occasion == "scrub":
            assert await node.scheduler.delete_before({0: 0})
        else:
            with mock.patch.object(scheduler, "OBJECT_STORE_TEST_MS", 10_000):
                await asyncio.sleep(2)
        assert late not in node.bucket.objects
        await take_and_prune()
        node.store.put(late, b"")
        await take_and_prune()
        assert late not in node.bucket.objects

    play(body)


def test_chain_is_superseded_and_deleted_once_backup_is_off() -> None:
    async def body(node: Node) -> None:
        await node.stop()
        await node.restart(has_backup=False)
        await asyncio.sleep(10)
        assert node.scheduler.sets[0].log is None and node.increments()
        await node.take_changed()
        await asyncio.sleep(2)
        assert node.increments() == []

    play(body)


def test_chain_waits_for_its_apply_version(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(continuous_backup, "CONTINUOUS_BACKUP", APPLY_VERSION + 1)

    async def body(node: Node) -> None:
        assert (await node.scheduler.create()).log is None
        await node.change()
        assert (node.increments(), node.scheduler.statistics().backup) == ([], None)
        monkeypatch.setattr(continuous_backup, "CONTINUOUS_BACKUP", APPLY_VERSION)
        await node.change(2)
        node.assert_backed_up()

    play(body)


def test_head_moves_with_changes_but_not_with_an_idle_stop() -> None:
    async def body(node: Node) -> None:
        before = survey(node.store).head
        await node.change()
        after = survey(node.store).head
        assert after.covers(before) and not before.covers(after)
        await node.stop()
        assert survey(node.store).head == after

    play(body)


@pytest.mark.slow
def test_real_node_completes_its_backup_when_it_stops(tmp_path: Path) -> None:
    def configure(config: Config) -> Config:
        snapshots = SnapshotsConfig(destination=(tmp_path / "bucket").as_uri())
        return replace(config, snapshots=snapshots)

    node = RunningNode(tmp_path / "data", configure=configure)
    node.start()
    try:
        assert node.admin("POST", "/deployments", {"uri": node.service}).status == 201
        node.send("/Keyed/a/put/send", "value")
    finally:
        node.stop(is_clean=True)
    store = DirectoryStore(tmp_path / "bucket")
    newest, last = survey(store).newest, list_increments(store)[-1]
    content = store.get(increment_key(last)).content
    assert newest.log.chain == last.chain
    assert decode_increment(content, last, newest.fingerprint).is_final
