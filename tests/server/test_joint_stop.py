"""The order and the deadlines of a stop with several engine processes, in virtual time."""

import asyncio
import math

import pytest
from tests.simulation.harness.environment.loop import run

from perdure.core.clock import SystemClock
from perdure.core.errors import ObjectStoreRefused, SnapshotsUnavailable
from perdure.server.joint_stop import LAST_BACKUP_MS, LATE_EXIT_MS, JointStop

_TIMEOUT_MS = 2_000
_LIMIT_S = (_TIMEOUT_MS + LAST_BACKUP_MS + LATE_EXIT_MS) / 1000 + 1


class _LoopClock(SystemClock):
    def monotonic(self) -> float:
        return asyncio.get_running_loop().time()


def _stop(*, failures=(), upload_s=1.0, second="slow", grace_s=0.0, has_store=True) -> list[str]:
    """Stops the processes a and b, and returns what happened. ``second`` is the state of b."""
    events, failures = [], list(failures)
    stop = JointStop("ab", _TIMEOUT_MS, _LoopClock())

    async def back_up() -> None:
        await asyncio.sleep(upload_s)
        if failures:
            raise failures.pop()
        events.append("saved")

    async def process(name: str, delay_s: float) -> None:
        async def make_read_only() -> None:
            await asyncio.sleep(delay_s)
            events.append(f"{name} read-only")

        await asyncio.sleep(delay_s)
        events.append(f"{name} drained")
        if not await stop.join(name, make_read_only, back_up if has_store else None):
            events.append(f"{name} failed")
        await asyncio.sleep(delay_s)
        events.append(f"{name} exited")
        stop.mark_exited(name)

    async def main(_) -> None:
        if second != "running":
            stop.begin(grace_s)
        if second == "dead":
            stop.mark_exited("b")
        async with asyncio.timeout(_LIMIT_S):
            await asyncio.gather(
                process("a", 0), *([process("b", 1.5)] if second == "slow" else [])
            )

    run(1, main)
    return events


@pytest.mark.parametrize("failures", [(), [SnapshotsUnavailable("busy")] * 2])
def test_backup_is_completed_after_the_last_change_and_before_the_first_exit(
    failures, caplog
) -> None:
    assert ", ".join(_stop(failures=failures)) == (
        "a drained, b drained, a read-only, b read-only, saved, b exited, a exited"
    )
    assert "snapshots.backup.incomplete" not in caplog.text


@pytest.mark.parametrize(
    "fault",
    [
        {"upload_s": 3600},
        {"upload_s": 3600, "grace_s": math.inf},
        {"failures": [ObjectStoreRefused("access denied")]},
        {"second": "frozen"},
        {"second": "dead", "grace_s": math.inf},
    ],
)
def test_stop_with_an_incomplete_backup_ends_and_fails(fault, caplog) -> None:
    events = _stop(**fault)
    assert "saved" not in events and "a failed" in events and events[-1] == "a exited"
    assert "snapshots.backup.incomplete" in caplog.text


def test_first_process_exits_last_without_a_destination() -> None:
    assert _stop(has_store=False) == ["a drained", "b drained", "b exited", "a exited"]


def test_process_that_stops_alone_waits_for_nothing(caplog) -> None:
    assert _stop(second="running") == ["a drained", "a exited"]
    assert "snapshots.backup.incomplete" not in caplog.text
