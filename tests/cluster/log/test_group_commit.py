"""Tests which frames form a group, which thread syncs it, and failures of the disk."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest
from tests.cluster.log.log_server_harness import SIZES, LogServerHarness, run_loop
from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.storage.sample_logs import open_log, store

from perdure.cluster.log.group_commit import DISK_FULL_RETRY_MS, WAL_MARK_IDLE_MS
from perdure.core.errors import LogFailed
from perdure.storage.wal import WalSizes
from perdure.storage.wal_format import FRAME_HEADER_BYTES, FrameType

Body = Callable[[LogServerHarness], Coroutine[Any, Any, None]]
SMALL = WalSizes(first_file=4096, file=4096, free_min=0, reserve=1024)


def _run(body: Body, sizes: WalSizes = SIZES, *, has_spare: bool = True) -> SimDisk:
    disk = SimDisk(random.Random(1))

    async def main(loop: SimLoop) -> None:
        harness = LogServerHarness(disk, sizes, has_spare=has_spare)
        await body(harness)
        harness.writer.close()

    run(1, main)
    disk.kill()
    return disk


def test_frames_of_one_turn_share_a_sync() -> None:
    async def body(harness: LogServerHarness) -> None:
        order: list[int] = []
        for number in range(10):
            harness.writer.stage(store(number, b"x"), partial(order.append, number))
        assert order == []
        await run_loop()
        assert order == list(range(10))
        assert harness.writer.statistics().groups == harness.wal.statistics().groups == 1

    disk = _run(body)
    frames = open_log(disk).frames
    assert [header.group_id for _, _, header, _ in frames] == [1] * 11
    assert frames[-1][2].type == FrameType.CHECKPOINT


def test_acks_follow_the_sync() -> None:
    async def body(harness: LogServerHarness) -> None:
        synced: list[int] = []
        acked: list[int] = []
        harness.disk.on_sync = lambda: synced.append(len(acked))
        harness.writer.stage(store(0, b"x"), lambda: acked.append(len(synced)))
        await run_loop()
        assert synced == [0]
        assert acked == [1]

    _run(body)


def test_slow_syncs_move_to_writer_thread() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.sync_ms = 50.0
        acked: list[int] = []
        harness.writer.stage(store(0, b"x"), lambda: acked.append(0))
        await run_loop()
        assert acked == [0]  # the first sync was inline and measured the disk
        for number in range(1, 4):
            harness.writer.stage(store(number, b"x"), partial(acked.append, number))
            await run_loop()
        assert len(harness.writing.jobs) == 1
        assert acked == [0]
        harness.writing.run_next()
        await run_loop()
        assert acked == [0, 1]
        harness.writing.run_next()
        assert acked == [0, 1, 2, 3]
        assert harness.writer.statistics().groups == 3
        assert harness.writer.statistics().inline_groups == 1

    _run(body)


def test_syncs_move_to_writer_thread_while_a_file_is_prepared() -> None:
    """They take as long as that, because the disk writes the whole file first."""

    async def body(harness: LogServerHarness) -> None:
        for number in range(2):
            harness.writer.stage(store(number, b"x"), None)
            await run_loop()
        assert len(harness.writing.jobs) == len(harness.housekeeping.jobs) == 1
        harness.housekeeping.run_all()
        harness.writing.run_next()
        harness.writer.stage(store(2, b"x"), None)
        await run_loop()
        assert (harness.writer.statistics().inline_groups, harness.writing.jobs) == (2, [])

    _run(body, has_spare=False)


def test_single_slow_sync_stays_inline() -> None:
    async def body(harness: LogServerHarness) -> None:
        async def write(number: int, sync_ms: float) -> None:
            harness.sync_ms = sync_ms
            harness.writer.stage(store(number, b"x"), None)
            await run_loop()

        for number in range(5):
            await write(number, 0.25)
        await write(5, 50.0)
        await write(6, 0.25)
        assert (harness.writer.statistics().inline_groups, harness.writing.jobs) == (7, [])
        await write(7, 50.0)
        await write(8, 50.0)
        await write(9, 50.0)
        assert len(harness.writing.jobs) == 1

    _run(body)


async def _sync_for(harness: LogServerHarness, number: int, sync_ms: float) -> None:
    harness.sync_ms = sync_ms
    harness.writer.stage(store(number, b"x"), None)
    await harness.sync()


@pytest.mark.parametrize("sync_ms", [0.25, pytest.param(600.0, marks=pytest.mark.slow)])
def test_reported_sync_time_is_measured(sync_ms: float) -> None:
    async def body(harness: LogServerHarness) -> None:
        for number in range(12):
            await _sync_for(harness, number, sync_ms)
            await asyncio.sleep(25)
            assert harness.writer.statistics().sync_ms == pytest.approx(sync_ms)

    _run(body)


@pytest.mark.parametrize("is_scraped", [True, False])
def test_slow_sync_is_forgotten_after_an_idle_minute(is_scraped: bool) -> None:
    async def body(harness: LogServerHarness) -> None:
        await _sync_for(harness, 0, 5000.0)
        assert harness.writer.statistics().sync_ms == pytest.approx(5000.0)
        harness.sync_ms = 0.0
        for _ in range(61):
            await asyncio.sleep(1)
            await harness.sync()
            if is_scraped:
                harness.writer.statistics()
        assert harness.writer.statistics().sync_ms == 0
        await _sync_for(harness, 1, 1.0)
        assert harness.writer.statistics().sync_ms == pytest.approx(1.0)

    _run(body)


@pytest.mark.parametrize(("pause_ms", "is_inline"), [(20, True), (2, False)])
def test_slow_but_rare_syncs_stay_inline(pause_ms: int, is_inline: bool) -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.sync_ms = 3.0
        for number in range(40):
            harness.writer.stage(store(number, b"x"), None)
            await run_loop()
            while harness.writing.jobs:
                harness.writing.run_next()
            await asyncio.sleep(pause_ms / 1000)
        found = harness.writer.statistics()
        assert found.groups >= 39
        assert (found.inline_groups > found.groups // 2) is is_inline

    _run(body)


def test_flush_requested_during_write_follows() -> None:
    """Sequencers stage their batches only when a flush calls ``collect``."""

    async def body(harness: LogServerHarness) -> None:
        harness.sync_ms = 50.0
        acked: list[int] = []
        harness.writer.stage(store(0, b"x"), None)
        await run_loop()
        harness.writer.stage(store(1, b"x"), None)
        await run_loop()
        waiting = [store(2, b"x")]

        def collect() -> None:
            while waiting:
                harness.writer.stage(waiting.pop(), lambda: acked.append(1))

        harness.writer.before_flush(collect)
        harness.writer.request_flush()
        await run_loop()
        harness.writing.run_next()
        await run_loop()
        harness.writing.run_all()
        assert acked == [1]

    _run(body)


def test_large_group_uses_writer_thread() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.writer.stage(store(0, b"x" * 300_000), None)
        await run_loop()
        assert len(harness.writing.jobs) == 1
        harness.writing.run_all()

    _run(body, WalSizes(first_file=1 << 20, file=1 << 20, free_min=0, reserve=1024))


def test_new_log_file_uses_writer_thread() -> None:
    async def body(harness: LogServerHarness) -> None:
        offset = 0
        while not harness.writing.jobs:
            harness.writer.stage(store(offset, b"x" * 400), None)
            await run_loop()
            offset += 1
        assert harness.wal.statistics().files == 1
        harness.writing.run_all()
        assert harness.wal.statistics().files == 2

    _run(body, SMALL)


def test_idle_log_is_marked_once() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.writer.stage(store(0, b"x"), None)
        await asyncio.sleep(WAL_MARK_IDLE_MS / 1000 * 10)
        harness.writer.stage(store(1, b"x"), None)
        await asyncio.sleep(WAL_MARK_IDLE_MS / 1000 * 10)
        assert harness.wal.statistics().groups == 4

    frames = open_log(_run(body)).frames
    marks = [body for _, _, header, body in frames if header.type == FrameType.MARK]
    assert marks == [(1).to_bytes(4, "little"), (3).to_bytes(4, "little")]
    assert frames[-1][2].type == FrameType.MARK


def test_busy_log_is_not_marked() -> None:
    async def body(harness: LogServerHarness) -> None:
        for number in range(20):
            harness.writer.stage(store(number, b"x"), None)
            await asyncio.sleep(WAL_MARK_IDLE_MS / 2000)

    kinds = [header.type for _, _, header, _ in open_log(_run(body)).frames]
    assert FrameType.MARK not in kinds


def test_checkpoint_ends_first_complete_group_of_each_file() -> None:
    async def body(harness: LogServerHarness) -> None:
        for number in range(40):
            harness.writer.stage(store(number, b"x" * 300), None)
            await run_loop()
            harness.writing.run_all()
            harness.housekeeping.run_all()

    frames = open_log(_run(body, SMALL)).frames
    files = {seq for seq, _, _, _ in frames}
    checkpoints = [seq for seq, _, h, _ in frames if h.type == FrameType.CHECKPOINT]
    assert len(files) > 3
    assert sorted(checkpoints) == sorted(files)


@pytest.mark.parametrize("is_slow", [False, True])
def test_failed_sync_stops_log(is_slow: bool) -> None:
    async def body(harness: LogServerHarness) -> None:
        if is_slow:
            harness.sync_ms = 50.0
            harness.writer.stage(store(0, b"x"), None)
            await run_loop()
        acked: list[int] = []
        harness.disk.sync_failure_at = 0
        harness.writer.stage(store(1, b"x"), lambda: acked.append(1))
        await run_loop()
        harness.writing.run_all()
        harness.writer.stage(store(2, b"x"), lambda: acked.append(2))
        await asyncio.sleep(1)
        assert acked == []
        (failure,) = harness.failures
        assert isinstance(failure, LogFailed)
        assert "sync failure" in failure.message

    _run(body)


def test_full_disk_delays_group() -> None:
    async def body(harness: LogServerHarness) -> None:
        acked: list[int] = []
        harness.disk.capacity -= harness.disk.free_bytes()
        offset = 0
        while not harness.writing.jobs:  # until a group needs a new file
            harness.writer.stage(store(offset, b"x" * 400), partial(acked.append, offset))
            await run_loop()
            harness.housekeeping.run_all()
            offset += 1
        assert harness.server.is_full
        harness.writing.run_all()
        harness.writer.stage(store(offset, b"y"), partial(acked.append, offset))
        tried = harness.disk.steps
        await asyncio.sleep(DISK_FULL_RETRY_MS / 1000 * 20)
        assert acked == list(range(offset - 1))
        assert harness.disk.steps == tried
        assert len(harness.housekeeping.jobs) == 1  # only one attempt at a time
        harness.housekeeping.run_all()
        harness.disk.capacity = 1 << 30
        await asyncio.sleep(DISK_FULL_RETRY_MS / 1000 * 2)
        harness.housekeeping.run_all()
        await run_loop()
        harness.writing.run_all()
        assert not harness.server.is_full
        assert acked == list(range(offset + 1))
        assert harness.failures == []

    assert len(open_log(_run(body, SMALL, has_spare=False)).bodies) > 5


def test_full_disk_is_reported_before_file_is_full() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.disk.capacity -= harness.disk.free_bytes()
        acked: list[int] = []
        harness.writer.stage(store(0, b"x"), lambda: acked.append(0))
        await run_loop()
        harness.housekeeping.run_all()
        assert harness.writer.statistics().is_full
        harness.writer.stage(store(1, b"x"), lambda: acked.append(1))
        await run_loop()
        assert acked == [0, 1]  # seals and other small frames are still written

    _run(body, has_spare=False)


def test_recycling_ends_full_disk() -> None:
    async def body(harness: LogServerHarness) -> None:
        for number in range(12):
            harness.writer.stage(store(number, b"x" * 400), None)
            await run_loop()
            harness.writing.run_all()
        assert harness.wal.statistics().files > 1
        harness.disk.capacity -= harness.disk.free_bytes()
        harness.writer.ensure_spare()
        harness.housekeeping.run_all()
        assert harness.server.is_full
        harness.writer.recycle(lambda segment, end: True)
        harness.housekeeping.run_all()
        assert not harness.server.is_full

    _run(body, SMALL)


@pytest.mark.parametrize("is_writing", [False, True])
def test_frames_staged_behind_a_full_disk_are_written_once_there_is_space(is_writing: bool) -> None:
    """The last frame arrives either during or after the write that runs out of space."""

    async def body(harness: LogServerHarness) -> None:
        acked: list[int] = []
        harness.hold_syncs()
        harness.disk.copies_on_write, harness.disk.capacity = True, 0
        for number in range(2):
            harness.writer.stage(store(number, b"x"), partial(acked.append, number))
        await (run_loop() if is_writing else harness.sync())
        harness.writer.stage(store(2, b"x"), partial(acked.append, 2))
        harness.writing.run_all()
        await run_loop()
        assert harness.writer.is_full
        assert (acked, harness.writing.jobs) == ([], [])
        assert harness.writer.staged_bytes == 3 * (FRAME_HEADER_BYTES + 1)
        harness.disk.capacity = 1 << 30
        harness.housekeeping.run_all()
        await harness.sync()
        assert (acked, harness.writer.staged_bytes) == ([0, 1, 2], 0)

    kinds = [header.type for _, _, header, _ in open_log(_run(body)).frames]
    assert kinds == [FrameType.STORE] * 3 + [FrameType.CHECKPOINT]


@pytest.mark.parametrize(
    ("bytes_max", "groups"), [(1, [1, 2, 3]), (2 * (FRAME_HEADER_BYTES + 1), [1, 1, 2])]
)
def test_checkpoint_follows_all_staged_frames_if_they_need_several_groups(
    monkeypatch: pytest.MonkeyPatch, bytes_max: int, groups: list[int]
) -> None:
    monkeypatch.setattr("perdure.cluster.log.group_commit.WAL_GROUP_BYTES_MAX", bytes_max)

    async def body(harness: LogServerHarness) -> None:
        for number in range(3):
            harness.writer.stage(store(number, b"x"), None)
        await run_loop()

    *stores, last = (header for _, _, header, _ in open_log(_run(body)).frames)
    assert [header.group_id for header in stores] == groups
    assert (last.type, last.group_id) == (FrameType.CHECKPOINT, groups[-1])


@pytest.mark.parametrize("is_inline", [False, True])
def test_callbacks_run_in_order_once_the_group_is_on_disk(is_inline: bool) -> None:
    async def body(harness: LogServerHarness) -> None:
        copies: dict[str, SimDisk] = {}
        if not is_inline:
            harness.hold_syncs()

        def copy_disk(name: str) -> None:
            assert not harness.disk.is_dirty("wal")
            copies[name] = harness.disk.copy()

        harness.writer.after_sync(partial(copy_disk, "group"))
        harness.writer.stage(store(0, b"x"), partial(copy_disk, "frame"))
        await harness.sync()
        assert list(copies) == ["frame", "group"]
        assert open_log(copies["frame"]).bodies == [b"x"]

    _run(body)


def test_flush_without_frames_writes_nothing() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.writer.request_flush()
        await harness.sync()

    assert open_log(_run(body)).frames == []


@pytest.mark.parametrize("sync_failure_at", [None, 0])
def test_closed_writer_reports_nothing_and_starts_no_write(sync_failure_at: int | None) -> None:
    async def body(harness: LogServerHarness) -> None:
        acked: list[int] = []
        harness.hold_syncs()
        harness.writer.stage(store(0, b"x"), partial(acked.append, 0))
        await run_loop()
        harness.writer.close()
        harness.disk.sync_failure_at = sync_failure_at
        harness.writing.run_all()
        harness.writer.stage(store(1, b"x"), partial(acked.append, 1))
        await run_loop()
        assert acked == harness.failures == harness.writing.jobs == []

    _run(body)


def test_writer_closed_by_a_callback_prepares_no_file() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.writer.stage(store(0, b"x"), harness.writer.close)
        await run_loop()
        assert harness.housekeeping.jobs == []

    _run(body, has_spare=False)


@pytest.mark.parametrize(("error", "reported"), [(OSError, LogFailed), (KeyError, KeyError)])
def test_failed_housekeeping_stops_log(error: type[Exception], reported: type[Exception]) -> None:
    def fail(is_dead: object) -> int:
        raise error

    async def body(harness: LogServerHarness) -> None:
        harness.wal.recycle = fail
        harness.writer.recycle(lambda segment, end: True)
        harness.housekeeping.run_all()
        assert [type(failure) for failure in harness.failures] == [reported]
        harness.writer.stage(store(0, b"x"), None)
        await harness.sync()

    assert open_log(_run(body)).bodies == []


def test_writer_is_stuck_only_while_a_write_is_overdue() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.hold_syncs()
        await asyncio.sleep(5)
        harness.writer.stage(store(0, b"x"), None)
        await asyncio.sleep(1)
        assert harness.writer.is_stuck(900)
        assert not harness.writer.is_stuck(1100)
        await harness.sync()
        assert not harness.writer.is_stuck(900)

    _run(body)


def test_mark_waits_for_the_write_in_progress() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.hold_syncs()
        harness.writer.stage(store(0, b"x"), None)
        await harness.sync()
        harness.writer.stage(store(1, b"x"), None)
        for _ in range(2):
            await asyncio.sleep(1.2 * WAL_MARK_IDLE_MS / 1000)
            await harness.sync()

    _, _, header, content = open_log(_run(body)).frames[-1]
    assert (header.type, content) == (FrameType.MARK, (2).to_bytes(4, "little"))


@pytest.mark.parametrize("position", [0, 1])
def test_records_that_share_a_group_with_a_mark_get_their_own_mark(position: int) -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.writer.stage(store(0, b"x"), None)
        await run_loop()
        frames = [store(1, b"x")]
        frames.insert(position, harness.wal.mark_frame())
        for frame in frames:
            harness.writer.stage(frame, None)
        await asyncio.sleep(2 * WAL_MARK_IDLE_MS / 1000)

    _, _, header, content = open_log(_run(body)).frames[-1]
    assert (header.type, content) == (FrameType.MARK, (2).to_bytes(4, "little"))


def test_failed_writer_stages_no_mark() -> None:
    """A failed sync leaves the mark's timer running, but nothing may be written after it."""

    async def body(harness: LogServerHarness) -> None:
        harness.writer.stage(store(0, b"x"), None)  # starts the timer for the mark
        await run_loop()
        harness.disk.sync_failure_at = 0
        harness.writer.stage(store(1, b"x"), None)
        await asyncio.sleep(3 * WAL_MARK_IDLE_MS / 1000)
        assert [type(failure) for failure in harness.failures] == [LogFailed]
        assert harness.writer.staged_bytes == 0

    _run(body)


def test_failed_writer_does_not_touch_a_full_disk_again() -> None:
    async def body(harness: LogServerHarness) -> None:
        harness.disk.capacity -= harness.disk.free_bytes()
        harness.writer.ensure_spare()
        harness.housekeeping.run_all()
        assert harness.writer.is_full
        harness.writer._is_failed = True  # as after a failed sync, which leaves the timer running
        await asyncio.sleep(2 * DISK_FULL_RETRY_MS / 1000)
        assert harness.housekeeping.jobs == []

    _run(body, has_spare=False)
