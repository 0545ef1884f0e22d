"""The benchmarks' loads, at tiny sizes against real servers."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from bench import loadgen
from bench.client_load import Calls, drive
from bench.processes import Process
from bench.systems.queues import PerdureQueue, PerdureSteplessQueue
from bench.systems.restate_sdk import PerdureUp
from tests.support.ports import free_port

from perdure import SyncClient

JSON = {"content-type": "application/json"}
pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(sys.platform != "linux", reason="the benchmarks read /proc"),
]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[PerdureUp]:
    system = PerdureUp(tmp_path_factory.mktemp("bench"))
    try:
        system.launch()
        system.prepare()
        yield system
    finally:
        system.stop()


def test_calls_are_spread_over_the_keys(server: PerdureUp) -> None:
    outcome = drive(Calls(server.port, "/Counter/k{n}/add", 1, 12, concurrency=5, keys=3))
    assert (outcome.answered, outcome.failures) == (12, 0)
    with SyncClient(f"http://127.0.0.1:{server.port}") as client:
        totals = [client.request("POST", f"/Counter/k{n}/add", b"0", JSON) for n in range(4)]
    assert totals == [b"4", b"4", b"4", b"0"]


def test_each_client_makes_a_call_even_if_time_is_up(server: PerdureUp) -> None:
    outcome = drive(Calls(server.port, "/Bench/steps/send", 3, 100, concurrency=4, seconds_max=0))
    assert outcome.statuses == {200: 4}


def test_refused_calls_count_as_failures(server: PerdureUp) -> None:
    outcome = drive(Calls(server.port, "/Bench/missing", 0, 3, concurrency=2))
    assert (outcome.failures, outcome.statuses) == (3, {404: 3})


def test_calls_past_the_deadline_count_as_failures(server: PerdureUp) -> None:
    outcome = drive(Calls(server.port, "/Bench/steps", 2_000, 5, concurrency=1, deadline_s=0.05))
    assert (outcome.failures, outcome.statuses) == (1, {0: 1})


@pytest.mark.long
@pytest.mark.parametrize("kind", [PerdureQueue, PerdureSteplessQueue])
def test_queued_tasks_wait_for_the_drain(tmp_path: Path, kind: type[PerdureQueue]) -> None:
    system = kind(tmp_path)
    try:
        system.launch()
        system.prepare()
        system.enqueue("single", 3, settle_s=0)
        system.enqueue("bulk", 1_001, settle_s=0)
        assert (tmp_path / "marks").stat().st_size == 0
        system.drain(1_004, seconds_max=60)
        assert (tmp_path / "marks").stat().st_size == 1_004
    finally:
        system.stop()


def test_bare_engine_completes_concurrent_calls(tmp_path: Path) -> None:
    port = free_port()
    command = [sys.executable, "-m", "bench.apps.bare_engine", str(port), str(tmp_path)]
    engine = Process(command, {}, tmp_path / "engine.log")
    try:
        engine.wait_listening(port)
        outcome = loadgen.drive(loadgen.Load(port, "/", b"3", 200, 50, "HTTP/1.1"))
    finally:
        engine.kill()
    assert outcome.statuses == {200: 200}


def test_random_arrivals_send_every_request_with_its_own_random_key(server: PerdureUp) -> None:
    load = loadgen.Load(server.port, "/Counter/paced/add", b"1", 20, 1, "HTTP/1.1")
    outcome = loadgen.drive(load._replace(arrivals_per_s=1_000, idempotency_key="{random}"))
    assert (outcome.answered, outcome.failures) == (20, 0)
    with SyncClient(f"http://127.0.0.1:{server.port}") as client:
        assert client.request("POST", "/Counter/paced/add", b"0", JSON) == b"20"
