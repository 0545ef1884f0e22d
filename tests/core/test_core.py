"""Invariants, retry policies, random numbers, failpoints, tasks, executors and logging."""

import asyncio
import json
import logging
import re
import runpy
import socket
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from functools import partial

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.polling import DEADLINE_SECONDS

from perdure.core import clock, failpoint, structured_logging
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy, ulid
from perdure.core.executor import PoolExecutor, SingleThreadExecutor, run_in_executor
from perdure.core.invariant import InvariantViolation, invariant
from perdure.core.keep_alive import keep_alive_options
from perdure.core.retry import RetryPolicy, with_jitter
from perdure.core.structured_logging import LogFormat
from perdure.core.task_supervisor import Supervisor


def test_invariant_violation_has_facts_and_passes_except_exception() -> None:
    with pytest.raises(InvariantViolation, match=r"must hold \[low=1 high='x'\]") as caught:
        try:
            invariant(False, "must hold", low=1, high="x")
        except Exception:
            raise AssertionError("except Exception caught it") from None
    assert caught.value.facts == {"low": 1, "high": "x"}
    invariant(True, "fine")


def test_clock_counts_the_time_in_suspension(monkeypatch: pytest.MonkeyPatch) -> None:
    """This machine can't be suspended, so the system's clocks are replaced."""
    is_linux = sys.platform == "linux"
    counting = time.CLOCK_BOOTTIME if is_linux else time.CLOCK_MONOTONIC
    monkeypatch.setattr(time, "clock_gettime", {counting: 3600.0}.__getitem__)
    fresh = runpy.run_path(clock.__file__)  # a class chooses its clock when it is made
    assert fresh["SystemClock"]().monotonic() == 3600.0


def test_keep_alive_probes_begin_before_nat_gateways_drop_the_connection() -> None:
    with socket.socket() as sock:
        for level, option, value in keep_alive_options():
            sock.setsockopt(level, option, value)
        assert sock.getsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE)
        idle = getattr(socket, "TCP_KEEPIDLE", None) or socket.TCP_KEEPALIVE
        assert 0 < sock.getsockopt(socket.IPPROTO_TCP, idle) < 175, "half of 350 s"


# --- Retry ----------------------------------------------------------------------------------------


def policy(attempts_max: int | None = 4, interval_ms_max: float | None = 300) -> RetryPolicy:
    return RetryPolicy(
        initial_interval_ms=100,
        exponentiation_factor=2,
        interval_ms_max=interval_ms_max,
        attempts_max=attempts_max,
    )


def test_retry_delays_grow_to_maximum_and_end() -> None:
    assert [policy().delay_ms(retry) for retry in (1, 2, 3, 4)] == [100, 200, 300, None]


@pytest.mark.parametrize("attempts_max", [0, 1])
def test_single_attempt_has_no_retry(attempts_max: int) -> None:
    assert policy(attempts_max).delay_ms(1) is None


def test_retry_policy_without_limit() -> None:
    assert policy(None).delay_ms(1_000_000) == 300
    assert policy(None, None).delay_ms(1_000_000) == float("inf")


@given(st.floats(0, 1e9))
def test_jitter_only_increases_delay(delay_ms: float) -> None:
    delayed = with_jitter(delay_ms, SystemEntropy())
    assert delay_ms <= delayed <= delay_ms + max(delay_ms * 0.3, 3.0)


# --- Random numbers and time ----------------------------------------------------------------------


@given(st.integers(1, 256))
def test_entropy_bits_are_in_range(count: int) -> None:
    entropy = SystemEntropy()
    drawn = [entropy.bits(count) for _ in range(64)]
    assert all(0 <= value < 1 << count for value in drawn)
    if count >= 64:
        assert len(set(drawn)) == 64


def test_entropy_bits_larger_than_pool() -> None:
    assert SystemEntropy().bits(8 * 5000) >> (8 * 4999) < 256


def test_ulid_begins_with_time() -> None:
    number = ulid(1795340143352, SystemEntropy())
    assert number >> 80 == 1795340143352
    assert number < 1 << 128


def test_system_clock_advances() -> None:
    clock = SystemClock()
    first = clock.monotonic()
    assert clock.monotonic() >= first
    assert clock.now_ms() > 1_600_000_000_000


# --- Failpoints -----------------------------------------------------------------------------------


def test_only_armed_failpoint_calls_its_action() -> None:
    hits: list[str] = []
    failpoint.failpoint("here")
    failpoint.arm("here", lambda: hits.append("here"))
    try:
        failpoint.failpoint("here")
        failpoint.failpoint("there")
    finally:
        failpoint.disarm_all()
    failpoint.failpoint("here")
    assert hits == ["here"]


# --- Tasks and threads ----------------------------------------------------------------------------


async def _fail_in_task() -> BaseException:
    supervisor = Supervisor()

    async def broken() -> None:
        raise ValueError("broken")

    async def endless() -> None:
        await asyncio.Event().wait()

    endless_task = supervisor.start("endless", endless())
    supervisor.start("broken", broken())
    failure = await asyncio.wait_for(supervisor.wait_failed(), DEADLINE_SECONDS)
    await supervisor.aclose()
    assert endless_task.cancelled()
    return failure


def test_supervisor_reports_failed_task(caplog: pytest.LogCaptureFixture) -> None:
    with caplog.at_level(logging.ERROR, logger="perdure"):
        assert str(asyncio.run(_fail_in_task())) == "broken"


async def _run_in_order() -> None:
    executor = SingleThreadExecutor("test")
    order: list[int] = []
    for number in range(20):
        executor.submit(partial(int, number), order.append, lambda error: order.append(-1))

    def broken() -> int:
        raise OSError("disk")

    with pytest.raises(OSError, match="disk"):
        await run_in_executor(executor, broken)
    assert order == list(range(20))
    assert await run_in_executor(executor, lambda: "done") == "done"
    executor.close()


def test_single_thread_executor_runs_jobs_in_order() -> None:
    asyncio.run(_run_in_order())


async def _pool() -> None:
    pool = PoolExecutor("test", 3)
    meeting = threading.Barrier(3)
    # Each job waits for the others, so they only end if they run concurrently.
    met = [run_in_executor(pool, partial(meeting.wait, 20)) for _ in range(3)]
    assert sorted(await asyncio.gather(*met)) == [0, 1, 2]
    with pytest.raises(ZeroDivisionError):
        await run_in_executor(pool, lambda: 1 // 0)
    names = {
        await run_in_executor(pool, lambda: threading.current_thread().name) for _ in range(20)
    }
    assert names <= {"test-1", "test-2", "test-3"}
    pool.close()


def test_pool_executor_runs_jobs_concurrently() -> None:
    asyncio.run(_pool())


async def _abandoned(entered: threading.Event, released: threading.Event) -> list[str]:
    pool = PoolExecutor("abandoned", 1)
    results: list[str] = []

    def wait() -> str:
        entered.set()
        released.wait(20)
        return "late"

    for job in (wait, lambda: "never begun"):
        pool.submit(job, results.append, lambda failure: results.append(repr(failure)))
    await asyncio.get_running_loop().run_in_executor(None, entered.wait, 20)
    pool.close()
    return results


def test_closed_pool_does_not_wait_for_jobs() -> None:
    entered, released = threading.Event(), threading.Event()
    results = asyncio.run(_abandoned(entered, released))
    (thread,) = [thread for thread in threading.enumerate() if thread.name == "abandoned-1"]
    assert thread.daemon
    released.set()
    thread.join(20)
    assert results == [] and not thread.is_alive()


# --- Events ---------------------------------------------------------------------------------------


def log_lines(capsys: pytest.CaptureFixture[str], log_format: LogFormat) -> list[str]:
    """Logs an event and an error, in a time zone other than UTC."""
    structured_logging.configure("info", log_format)
    log = structured_logging.logger("wal")
    assert not log.is_debug()
    log.debug("wal.quiet")
    log.info("wal.slow", path="/a b", id=b"\x01\xff", empty="")
    log.error("wal.failed", cause=OSError("disk"), seq=4)
    return capsys.readouterr().err.splitlines()


@pytest.fixture
def elsewhere(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A time zone that is five hours behind UTC."""
    monkeypatch.setenv("TZ", "XXX5")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


@pytest.mark.usefixtures("elsewhere")
def test_json_log_format(capsys: pytest.CaptureFixture[str]) -> None:
    slow, failed = (json.loads(line) for line in log_lines(capsys, "json"))
    assert (slow["level"], slow["event"], slow["path"]) == ("INFO", "wal.slow", "/a b")
    assert "disk" in failed["exception"]
    assert slow["timestamp"].endswith("Z")
    assert abs(datetime.fromisoformat(slow["timestamp"]).timestamp() - time.time()) < 3600


@pytest.mark.usefixtures("elsewhere")
def test_text_log_formats(capsys: pytest.CaptureFixture[str]) -> None:
    slow, failed, *trace = log_lines(capsys, "pretty")
    stamp, rest = slow.split(" ", 1)
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", stamp)
    assert abs(datetime.fromisoformat(stamp).timestamp() - time.time()) < 3600
    assert rest == 'INFO    wal.slow path="/a b" id=01ff empty=""'
    assert failed.endswith("ERROR   wal.failed seq=4") and trace == ["OSError: disk"]
    slow, failed = log_lines(capsys, "compact")
    assert slow.endswith('Z INFO wal.slow path="/a b" id=01ff empty=""')
    assert failed.endswith('Z ERROR wal.failed seq=4 exception="OSError: disk"')


@pytest.mark.parametrize(
    ("environment", "setting", "has_colours"),
    [
        ({}, None, True),
        ({"NO_COLOR": "1"}, None, False),
        ({"NO_COLOR": ""}, None, True),
        ({"TERM": "dumb"}, None, False),
        ({"NO_COLOR": "1"}, True, True),
        ({}, False, False),
    ],
)
def test_colours_on_terminal(
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
    environment: dict[str, str],
    setting: bool | None,
    has_colours: bool,
) -> None:
    monkeypatch.delenv("NO_COLOR", raising=False)
    monkeypatch.setenv("TERM", "xterm")
    for name, value in environment.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    structured_logging.configure("info", "pretty", setting)
    structured_logging.logger("wal").info("wal.slow")
    assert ("\x1b[" in capsys.readouterr().err) == has_colours


def test_threads_get_different_random_bytes() -> None:
    entropy = SystemEntropy()

    def draw(count: int) -> list[int]:
        return [entropy.bits(128) for _ in range(count)]

    with ThreadPoolExecutor(4) as pool:
        drawn = [number for batch in pool.map(draw, [5_000] * 4) for number in batch]
    assert len(set(drawn)) == len(drawn)
