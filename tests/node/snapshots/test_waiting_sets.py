"""With ``auto``, a slow set postpones the next one for as long as continuous backup allows."""

import asyncio
from types import SimpleNamespace

import pytest
from msgspec.structs import replace
from tests.node.snapshots.scheduler_harness import SchedulerHarness
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.admin.problems.scrub_progress import estimate_wait_ms
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.limits import SCRUB_PAUSE_MS_MAX
from perdure.core.task_set import cancel_and_wait
from perdure.engine.commands.apply_version import FEWER_SETS
from perdure.node.config.model import Config, SnapshotsConfig
from perdure.node.config.resolution import settings
from perdure.node.runtime.snapshot_setup import snapshot_policy
from perdure.node.snapshots import policy
from perdure.node.snapshots.formats.increment_format import increment_key
from perdure.node.snapshots.formats.snapshot_format import (
    ChainPosition,
    Retained,
    SetMember,
    SnapshotSet,
)
from perdure.node.snapshots.policy import SnapshotPolicy, TailProgress, longest_wait_ms, may_wait
from perdure.node.upkeep.scrubber import schedule_scrub

MINUTE_MS, HOUR_MS = 60_000, 3_600_000
DEFAULT = snapshot_policy(SnapshotsConfig())
# The defaults, with an interval of ten seconds.
QUICK = replace(DEFAULT, interval_ms=10_000)

# --- The rules ------------------------------------------------------------------------------------


def make_set(*uploaded_after_ms: int, apply_version: int = FEWER_SETS) -> SnapshotSet:
    """Returns a set with a snapshot of 1,000 bytes for each of these upload times."""
    members = (
        SetMember(partition, Retained("id", 1, 1, HOUR_MS + after_ms, 1_000, "", apply_version))
        for partition, after_ms in enumerate(uploaded_after_ms)
    )
    return SnapshotSet(
        fingerprint="",
        id="id",
        cluster="test",
        created_ms=HOUR_MS,
        software="test",
        members=tuple(members),
        registry=b"",
        log=ChainPosition("chain", 0),
    )


@pytest.mark.parametrize(
    ("document", "retain", "expected_ms"),
    [
        (make_set(MINUTE_MS, 4 * MINUTE_MS), 2, 40 * MINUTE_MS),
        (make_set(-HOUR_MS, -1), 2, 0),
        (make_set(HOUR_MS), 2, 3 * HOUR_MS),
        (make_set(HOUR_MS), 1, 3 * HOUR_MS),
        (make_set(HOUR_MS), 120, 3 * MINUTE_MS),
        (make_set(HOUR_MS, apply_version=FEWER_SETS - 1), 2, 0),
        (replace(make_set(HOUR_MS), log=None), 2, 0),
    ],
    ids=["slowest", "idle", "capped", "two are kept", "long history", "older nodes", "no chain"],
)
def test_longest_wait(document: SnapshotSet, retain: int, expected_ms: int) -> None:
    assert longest_wait_ms(DEFAULT, document, retain) == expected_ms


@pytest.mark.parametrize(
    ("field", "limit"), [("since_ms", 40 * MINUTE_MS), ("size", 500), ("lag_ms", 15 * MINUTE_MS)]
)
def test_wait_ends_exactly_at_each_limit(field: str, limit: int) -> None:
    document, tail = make_set(0, 4 * MINUTE_MS), TailProgress(since_ms=0, size=0, lag_ms=0)
    assert may_wait(DEFAULT, document, 4, replace(tail, **{field: limit - 1}))
    assert not may_wait(DEFAULT, document, 4, replace(tail, **{field: limit}))


@pytest.mark.parametrize(
    ("key", "text", "expected"),
    [
        ("interval", " Auto", (900_000, 100_000, True)),
        ("records", "auto", (900_000, 100_000, True)),
        ("interval", "15m", (900_000, 100_000, False)),
        ("records", "100000", (900_000, 100_000, False)),
        ("interval", "never", (None, 100_000, False)),
        ("interval", "", (None, 100_000, False)),
        ("records", "unlimited", (900_000, None, False)),
    ],
)
def test_any_explicit_value_prevents_waiting(key: str, text: str, expected: tuple) -> None:
    (setting,) = (each for each in settings() if each.key == f"snapshots.{key}")
    field = "interval_ms" if key == "interval" else key
    chosen = snapshot_policy(SnapshotsConfig(**{field: setting.kind.parse(text)}))
    assert (chosen.interval_ms, chosen.records, chosen.is_automatic) == expected
    assert bool(longest_wait_ms(chosen, make_set(HOUR_MS), 2)) == chosen.is_automatic


@pytest.mark.parametrize(("key", "number"), [("interval", 900_000), ("records", 100_000)])
def test_auto_is_a_number_in_json_and_is_offered_in_errors(key: str, number: int) -> None:
    (setting,) = (each for each in settings() if each.key == f"snapshots.{key}")
    kind = setting.kind
    assert (kind.show(setting.default), kind.json(setting.default)) == ("auto", number)
    with pytest.raises(ValueError, match="'auto'"):
        kind.parse("0")


# --- The scheduler --------------------------------------------------------------------------------


class Node(SchedulerHarness):
    tasks: tuple[asyncio.Task[None], ...] = ()

    async def restart(self, chosen: SnapshotPolicy, *, has_backup: bool = True) -> None:
        """Starts the scheduler, whose first set takes four seconds."""
        await cancel_and_wait(*self.tasks)
        await self.change()
        self.has_backup = has_backup
        parts = [self.reopen(chosen), *[self.backup] * has_backup]
        self.copy_thread.hang()
        self.tasks = tuple(asyncio.ensure_future(each.run()) for each in parts)
        await asyncio.sleep(4)
        self.copy_thread.resume()
        await asyncio.sleep(1)

    async def change(self) -> None:
        await schedule_scrub(self.life.host.gateway, None)

    async def next_set_s(self) -> float:
        """Waits for another set, and returns how long after the newest one it began."""
        newest = self.scheduler.sets[0]
        async with asyncio.timeout(100):
            while self.scheduler.sets[0] is newest:  # noqa: ASYNC110 - the time is simulated
                await asyncio.sleep(0.5)
        return (self.scheduler.sets[0].created_ms - newest.created_ms) / 1000


def play(body, chosen: SnapshotPolicy = QUICK) -> None:
    async def main(loop: SimLoop) -> None:
        node = Node(loop)
        await node.life.boot()
        await node.work()
        await node.restart(chosen)
        await node.change()
        await body(node)
        await cancel_and_wait(*node.tasks)

    run(1, main)


@pytest.mark.parametrize("chosen", [QUICK, replace(QUICK, records=1)], ids=["interval", "records"])
def test_due_set_waits_for_ten_times_the_last_ones_duration(chosen: SnapshotPolicy) -> None:
    async def body(node: Node) -> None:
        assert await node.next_set_s() == pytest.approx(40, abs=1.5)

    play(body, chosen)


def test_quick_set_restores_the_usual_interval() -> None:
    async def body(node: Node) -> None:
        await node.next_set_s()
        await node.change()
        assert await node.next_set_s() == pytest.approx(10, abs=1.5)

    play(body)


def test_configured_interval_is_kept() -> None:
    async def body(node: Node) -> None:
        assert node.scheduler.interval_ms == 10_000
        assert await node.next_set_s() == pytest.approx(14, abs=1.5)

    play(body, replace(QUICK, is_automatic=False))


def test_retained_history_limits_the_wait(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(node: Node) -> None:
        assert await node.next_set_s() == pytest.approx(25, abs=1.5)

    monkeypatch.setattr(policy, "SET_HISTORY_MS_MAX", 50_000)
    play(body)


def test_large_increments_end_the_wait_and_count_only_once() -> None:
    async def body(node: Node) -> None:
        size = sum(member.snapshot.size for member in node.scheduler.sets[0].members)
        await asyncio.sleep(15)
        node.registers["schema"] = Versioned(4, bytes(size // 2))
        assert await node.next_set_s() == pytest.approx(21, abs=1.5)
        assert node.backup.tail_bytes == 0

    play(body)


def test_lagging_backup_ends_the_wait() -> None:
    async def body(node: Node) -> None:
        await asyncio.sleep(10)
        node.backup_thread.hang()
        await node.change()
        assert await node.next_set_s() == pytest.approx(25, abs=1.5)

    play(body)


def test_requested_set_does_not_wait() -> None:
    async def body(node: Node) -> None:
        waiting = node.scheduler.sets[0]
        assert (await node.scheduler.create()).created_ms < waiting.created_ms + 6_000

    play(body)


@pytest.mark.parametrize("has_backup", [True, False])
def test_first_set_after_a_restart_does_not_wait(has_backup: bool) -> None:
    async def body(node: Node) -> None:
        earlier = node.scheduler.sets[0]
        await node.restart(QUICK, has_backup=has_backup)
        assert node.scheduler.sets[1:] == [earlier]

    play(body)


def test_lost_increment_is_repaired_within_the_usual_interval() -> None:
    async def body(node: Node) -> None:
        await asyncio.sleep(12)  # The first check finds nothing.
        assert node.scheduler.statistics().failures == 0
        del node.bucket.objects[increment_key(node.scheduler.sets[0].log)]
        assert await node.next_set_s() == pytest.approx(24, abs=1.5)
        assert (node.scheduler.statistics().failures, node.scheduler.problem) == (1, None)

    play(body)


def test_scrub_estimate_includes_the_wait_while_the_slow_set_is_retained() -> None:
    async def body(node: Node) -> None:
        components = SimpleNamespace(config=Config(), snapshotter=node.scheduler)
        for interval_ms in (40_000, 40_000, 10_000):
            expected_ms = pytest.approx(3 * (interval_ms + SCRUB_PAUSE_MS_MAX), abs=1_000)
            assert estimate_wait_ms(components, "snapshots") == expected_ms
            await node.take_changed()

    play(body)
