"""A restarted node continues its chain only if that is safe, and each check prevents some harm."""

import json
import logging
from contextlib import contextmanager
from unittest.mock import patch

import pytest
from tests.simulation.harness.backup.destination import reliable_store
from tests.simulation.harness.backup.history import require
from tests.simulation.harness.backup.restarts import KEYS, Restarts
from tests.simulation.harness.environment.object_store import BucketFaults
from tests.simulation.harness.node.simulated_node import Violation

import perdure
from perdure.core.errors import LogDamaged, PerdureError
from perdure.node.runtime.recovery import Recovery
from perdure.node.snapshots.continuous import chain_end, resumption
from perdure.node.snapshots.continuous.backup_queue import BackupQueue
from perdure.node.snapshots.continuous.chain_writer import ChainTaken
from perdure.node.snapshots.continuous.continuous_backup import ContinuousBackup
from perdure.node.snapshots.destination.takeover import survey
from perdure.node.snapshots.formats.increment_format import LOG_PREFIX, Increment
from perdure.node.snapshots.formats.log_tail import Tail
from perdure.node.snapshots.increment_pruner import IncrementPruner
from perdure.node.snapshots.restore.restore import find_backup
from perdure.node.snapshots.restore.restore_loss import check_nothing_follows

pytestmark = pytest.mark.slow

# Stands in for tables that take longer to upload than a run lasts.
_SLOW_SETS = ("packs/",)
_require, _write, _applied = chain_end.require, ContinuousBackup._write, Recovery.applied
_resume, _skip_to_end = BackupQueue.resume, Tail.skip_to_end


@pytest.fixture
def world(tmp_path, caplog):
    caplog.set_level(logging.INFO)
    world = Restarts(tmp_path)
    with world.simulated():
        yield world


def _work_and_check(world, keys=(), **settings):
    """Runs the node once more, and checks its backup without letting it stop."""
    with world.node(keys=keys, **settings) as node:
        for _ in range(3):
            node.work()
            node.wait()
    return world.check_restore(keys[:1])


def _check_status(world, node):
    """Checks the backup if the node reports that it is complete."""
    if not node.process.backup.statistics().lag_ms:
        world.check_restore()


def _leave_increment_on_its_way(world):
    with world.node() as node:
        node.wait()
        node.store.hang_writes(LOG_PREFIX)
        node.work()
        node.wait()
        node.work()
    assert world.destination.orphans


# --- Scenarios that need a check ------------------------------------------------------------------


def increment_arrives_after_its_successor(world):
    world.begin()
    _leave_increment_on_its_way(world)
    _work_and_check(world)
    world.destination.deliver_orphans()
    world.check_restore()


def increment_arrives_late_at_an_unsound_store(world):
    world.destination.bucket.ignores_conditions = True
    increment_arrives_after_its_successor(world)


def increment_arrives_just_before_its_successor(world):
    world.begin()
    _leave_increment_on_its_way(world)

    def resume(*arguments):
        world.destination.deliver_orphans()
        _resume(*arguments)

    with patch.object(BackupQueue, "resume", resume):
        _work_and_check(world)


def set_arrives_after_the_restart(world):
    world.begin()
    with world.node() as node:
        node.wait()
        node.store.hang_writes(LOG_PREFIX, "sets/")
        node.work()
        node.take_set()
    world.destination.orphans = [each for each in world.destination.orphans if "sets/" in each.key]
    assert world.destination.orphans
    with world.node(hanging_writes=_SLOW_SETS) as node:
        node.work()
        node.wait()
        world.destination.deliver_orphans()
        _check_status(world, node)
    _work_and_check(world)


def increment_of_the_original_arrives_after_the_claim(world):
    world.begin()
    with world.node() as node:
        node.wait()
        copy, marks = world.copy_disk(), set(world.marks)
        node.store.hang_writes(LOG_PREFIX)
        node.work()
        node.wait()
    world.disk, world.marks = copy, marks
    with world.node(self_test_s=8) as node:
        for _ in range(12):  # Each partition must overtake the original.
            node.work()
        node.wait(2)
        world.destination.deliver_orphans()
        node.wait(10)
    world.check_restore()


def key_is_rotated(world):
    world.begin(keys=KEYS[:1])
    _work_and_check(world, keys=KEYS[::-1])


def store_loses_packs(world):
    world.begin()
    world.lose(world.keys_with("packs/"))
    with world.node(hanging_writes=_SLOW_SETS) as node:
        node.work()
        node.wait()
        _check_status(world, node)
    world.destination.orphans.clear()
    _work_and_check(world)


def store_loses_an_increment(world):
    world.begin()
    world.lose(world.keys_with(LOG_PREFIX)[1:2])
    _work_and_check(world)


def set_overtakes_its_increments(world):
    world.begin()
    with world.node() as node:
        node.wait()
        node.store.hang_writes(LOG_PREFIX)
        marks = set(world.marks)
        node.work()
        node.wait()
        node.take_set()
        newest = node.sets[0]
    world.destination.orphans.clear()
    _work_and_check(world, retain=3)
    restored = world.restore(restore_until=newest.cut_ms - 1, restore_discard=_newest(world).name)
    assert restored.marks == marks and "has a gap" in restored.warnings[-1]


def later_chain_has_begun(world):
    world.begin(keys=KEYS[:1])
    with world.node(keys=KEYS[::-1], hanging_writes=_SLOW_SETS) as node:
        node.wait()
        node.work()
        node.wait()
    world.destination.orphans.clear()
    # Pruning would eventually remove the abandoned chain.
    with patch.object(IncrementPruner, "_has_last_set", _refuse), world.node(keys=KEYS) as node:
        node.wait()
        head = _head(world)
        node.work()
        node.wait()
        require(not head.covers(_head(world)), "takeover", "a restore wouldn't notice this node")


def log_has_been_recycled(world):
    world.begin()
    with world.node(destination=None, is_turned_off=True) as node:
        for _ in range(8):
            node.work(padding=40_000)
            node.wait()
        node.stop()
    _work_and_check(world)


def register_changes_before_a_crash(world):
    world.begin()
    with world.node() as node:
        node.wait()
        node.store.hang_writes(LOG_PREFIX)
        body = json.dumps({"name": "auditor", "rights": ["look"]}).encode()
        headers = {"content-type": "application/json"}
        node.do(node.process.admin.request("POST", "/perdure/keys", body, headers))
    world.destination.orphans.clear()
    # The delay lets the node register its services first, which would save all registers anyway.
    registers = _work_and_check(world, hanging_writes=_SLOW_SETS, self_test_s=2.5).registers
    require(b"auditor" in b"".join(registers), "one-moment", "the backup lacks the API key")


def node_is_restarted_several_times(world):
    world.begin()
    for _ in range(3):
        _work_and_check(world, hanging_writes=_SLOW_SETS)


def _newest(world):
    return find_backup(world.destination.open(world.destination.bucket.objects), None).document


def _head(world):
    return survey(world.destination.open(world.destination.bucket.objects)).head


async def _refuse(*_):
    return False


# --- Mutations ------------------------------------------------------------------------------------


@contextmanager
def _ignoring(reason):
    def require_others(condition, otherwise):
        _require(condition or reason in otherwise, otherwise)

    with (
        patch.object(chain_end, "require", require_others),
        patch.object(resumption, "require", require_others),
    ):
        yield


def _write_unconditionally(backup, key, content):
    backup._store.put(key, content)


def _accept_any_conflict(*arguments):
    try:
        _write(*arguments)
    except ChainTaken:
        return


def _read_what_is_left(*arguments):
    try:
        yield from _applied(*arguments)
    except LogDamaged:
        return


def _skip_holes(tail):
    tail._listed = set(tail.numbers)
    _skip_to_end(tail)


def _resume_without_registers(queue, *arguments):
    _resume(queue, *arguments)
    queue._has_new_registers = False


_CHECKS = {
    increment_arrives_after_its_successor: lambda: patch.object(
        ContinuousBackup, "_write", _write_unconditionally
    ),
    increment_arrives_late_at_an_unsound_store: lambda: _ignoring("ignores the conditions"),
    increment_arrives_just_before_its_successor: lambda: patch.object(
        ContinuousBackup, "_write", _accept_any_conflict
    ),
    set_arrives_after_the_restart: lambda: _ignoring("isn't the last"),
    increment_of_the_original_arrives_after_the_claim: lambda: _ignoring("this node's history"),
    key_is_rotated: lambda: _ignoring("key has changed"),
    store_loses_packs: lambda: _ignoring("lost objects"),
    store_loses_an_increment: lambda: patch.object(Tail, "skip_to_end", _skip_holes),
    set_overtakes_its_increments: lambda: _ignoring("are incomplete"),
    later_chain_has_begun: lambda: _ignoring("later chain"),
    log_has_been_recycled: lambda: patch.object(Recovery, "applied", _read_what_is_left),
    register_changes_before_a_crash: lambda: patch.object(
        BackupQueue, "resume", _resume_without_registers
    ),
    node_is_restarted_several_times: lambda: patch.object(
        Increment, "run", property(lambda increment: increment.position.chain)
    ),
}


@pytest.mark.parametrize("scenario", _CHECKS)
def test_backup_is_correct_if(world, scenario):
    scenario(world)


@pytest.mark.long
@pytest.mark.parametrize("scenario", _CHECKS)
def test_backup_is_harmed_without_its_check_if(world, scenario):
    with _CHECKS[scenario](), pytest.raises((Violation, PerdureError)):
        scenario(world)


# --- Resuming -------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_stopped", [True, False])
def test_clean_stop_right_after_a_restart_loses_nothing(world, is_stopped):
    with world.node() as node:
        node.wait(5)
        node.work()
        if is_stopped:
            node.stop()
    with world.node(hanging_writes=_SLOW_SETS) as node:
        node.work()
        node.stop()
    assert world.check_restore().is_final
    assert len(world.keys_with("sets/")) == 1


def test_late_set_does_not_supersede_a_run_whose_clock_was_set_back(world):
    world.begin()
    with world.node() as node:
        node.wait(100)
        node.work()
        node.store.hang_writes("sets/")
        node.take_set()
    world.time -= 60
    _work_and_check(world)
    world.destination.deliver_orphans()
    world.check_restore()


def test_tail_keeps_its_size_across_a_restart(world):
    with world.node() as node:
        node.wait(5)
        node.work(padding=30_000)
        node.take_set()
        node.work(padding=10_000)
        node.stop()
        size = node.process.backup.tail_bytes
    with world.node() as node:
        node.wait()
        assert size < node.process.backup.tail_bytes < size + 5_000


def test_node_without_an_interval_resumes_and_also_takes_a_set(world):
    world.begin(interval_ms=None)
    _work_and_check(world, interval_ms=None, hanging_writes=_SLOW_SETS)
    world.destination.orphans.clear()
    first = _newest(world)
    _work_and_check(world, interval_ms=None)
    assert _newest(world).name > first.name and _newest(world).log.chain == first.log.chain


def test_new_retain_is_recorded_at_once_and_warns_if_it_deletes_history(world, caplog):
    world.begin()
    _work_and_check(world, retain=20)
    with world.node() as node:
        for _ in range(5):
            node.work()
            node.take_set()
        assert len(node.sets) == 7
    _work_and_check(world, retain=2)
    assert "snapshots.history.shortened" in caplog.text


def test_later_release_resumes_takes_one_set_and_pins_its_predecessor(world):
    world.begin()
    old = _newest(world)
    with patch.object(perdure, "__version__", "99.0.0"):
        _work_and_check(world, hanging_writes=_SLOW_SETS)
        world.destination.orphans.clear()
        with world.node() as node:
            node.wait(30)
            assert [each.software for each in node.sets] == ["99.0.0", old.software]
    assert world.keys_with("pin-") == [f"sets/0-pin-{old.name}.upgrade.json"]


def test_set_that_an_earlier_release_could_continue_is_not_resumed(world, caplog):
    world.begin()
    with patch.object(resumption, "RESUMED_CHAINS", resumption.RESUMED_CHAINS + 100):
        _work_and_check(world)
    assert "snapshots.backup.restarted" in caplog.text and not world.happened["chains resumed"]


def test_long_backlog_is_left_to_a_set(world):
    world.begin()
    _leave_increment_on_its_way(world)
    with patch.object(chain_end, "CATCH_UP_BYTES_MAX", 1000):
        _work_and_check(world)
    assert world.happened["chains resumed"] == 1


def test_read_only_node_takes_a_set_that_can_be_split(world):
    world.begin()
    with world.node(read_only=True, self_test_s=1) as node:
        node.wait()
        node.stop()
    check_nothing_follows(find_backup(reliable_store(world.destination.bucket.objects), None), "")


def test_increments_that_a_killed_node_has_not_pruned_are_deleted(world):
    world.begin()
    early = world.keys_with(LOG_PREFIX)
    with patch.object(IncrementPruner, "_has_last_set", _refuse), world.node() as node:
        for _ in range(2):
            node.work()
            node.take_set()
    assert set(early) < set(world.keys_with(LOG_PREFIX))
    _work_and_check(world, hanging_writes=_SLOW_SETS)
    assert set(early).isdisjoint(world.keys_with(LOG_PREFIX))


def test_chain_is_resumed_once_the_store_is_back(world):
    world.begin()
    with world.node(hanging_writes=_SLOW_SETS) as node:
        node.store.faults = BucketFaults(lost_request=1)
        node.work()
        node.wait(60)
        node.store.faults = BucketFaults()
        node.wait(60)
    world.check_restore()


@pytest.mark.parametrize(("seconds", "is_logged"), [(0.05, False), (1, True)])
def test_only_repeated_failures_are_logged(world, caplog, seconds, is_logged):
    def write(backup, *arguments):
        began.append(backup._clock.monotonic())
        is_down = began[-1] < began[0] + seconds and (is_logged or len(began) == 1)
        node.store.faults = BucketFaults(lost_request=is_down)
        _write(backup, *arguments)

    began = []
    with world.node() as node:
        node.wait(5)
        with patch.object(ContinuousBackup, "_write", write):
            node.work()
            node.wait(10)
    world.check_restore()
    for event in ("failed", "recovered"):
        assert caplog.text.count(f"snapshots.backup.{event}") == is_logged


# --- What a restore reports -----------------------------------------------------------------------


@pytest.mark.parametrize("interval_ms", [1000, None])
def test_restore_warns_of_a_run_that_never_reached_the_backup(world, interval_ms):
    world.begin()
    saved = set(world.marks)
    with world.node(hanging_writes=(LOG_PREFIX, *_SLOW_SETS), log_interval_ms=interval_ms) as node:
        node.work()
        node.wait()
        node.stop()
    restored = world.restore()
    assert (restored.marks, restored.is_final) == (saved, False)
    assert "can't be restored" in restored.warnings[0]


def test_restore_of_a_time_before_a_crash_has_the_work_that_the_next_run_uploaded(world):
    world.begin()
    with world.node() as node:
        node.wait()
        node.store.hang_writes(LOG_PREFIX)
        saved, before_ms = set(world.marks), node.process.clock.now_ms()
        node.wait()
        node.work()
        node.wait()
        after_ms = node.process.clock.now_ms()
    world.destination.orphans.clear()
    unsaved = set(world.marks)
    _work_and_check(world)
    for until_ms, marks in ((before_ms, saved), (after_ms, unsaved)):
        restored = world.restore(restore_until=until_ms, restore_discard=_newest(world).name)
        assert (restored.marks, restored.warnings[1:]) == (marks, [])


def test_restore_of_a_time_within_an_outage_has_every_earlier_call(world):
    world.begin()
    expected = {}
    with world.node() as node:
        node.wait()
        node.store.hang = LOG_PREFIX, node.process.loop.time() + 15
        for _ in range(4):
            node.work()
            expected[node.process.clock.now_ms()] = set(world.marks)
            node.wait(2)
        node.wait(20)
    for until_ms, marks in expected.items():
        restored = world.restore(restore_until=until_ms, restore_discard=_newest(world).name)
        assert (restored.marks, restored.warnings[1:]) == (marks, [])


def test_stale_listing_that_ends_at_a_stop_does_not_hide_the_next_run(world):
    world.begin()
    head, listed = _head(world), set(world.destination.bucket.objects)
    _work_and_check(world)
    store = reliable_store(world.destination.bucket.objects)
    list_all = store.list
    store.list = lambda *arguments: (each for each in list_all(*arguments) if each.key in listed)
    assert not head.covers(survey(store).head)


def test_destination_that_is_replaced_under_a_running_node_gets_a_set_immediately(world):
    """This happens if the backup's volume is mounted only after the node has started."""
    world.begin()
    with world.node() as node:
        node.work()
        node.wait()
        world.destination.bucket.objects.clear()
        for _ in range(3):
            node.work()
            node.wait()
    world.check_restore()
