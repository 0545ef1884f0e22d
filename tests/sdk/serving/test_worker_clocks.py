"""What operators see of a real worker whose clock is wrong."""

from pathlib import Path

import pytest
from tests.admin.api.running_node import RunningNode
from tests.sdk.connected_processes import Server, connected, server
from tests.support.polling import wait_for

from perdure.admin.problems import worker_watch

pytestmark = pytest.mark.slow

_PROGRAM = """
import time
from perdure import Service

clock = Service("Clock")
real_time_ns = time.time_ns

@clock.handler
async def shift(seconds: int) -> int:
    time.time_ns = lambda: real_time_ns() + seconds * 10**9
    return seconds
"""


def clock_problems(node: Server) -> list[str]:
    """Returns the problems with clocks, once the worker has responded to a status request."""
    wait_for(
        lambda: node.admin("GET", "perdure/workers")["workers"],
        lambda workers: any(each["is_responsive"] for each in workers),
    )
    problems = node.admin("GET", "perdure/cluster")["problems"]
    return [each["what"] for each in problems if "clock" in each["what"]]


def test_wrong_clock_is_reported_while_the_worker_keeps_getting_calls(tmp_path: Path) -> None:
    program = tmp_path / "clocks.py"
    program.write_text(_PROGRAM)
    with server(tmp_path / "data") as node, connected(program, node.ingress_url):
        assert clock_problems(node) == []
        for seconds, direction in ((-60, "behind"), (60, "ahead of")):
            assert node.call("Clock/shift", seconds) == seconds
            (problem,) = wait_for(
                lambda: clock_problems(node), lambda found, word=direction: word in str(found)
            )
            assert problem.startswith("the clock of worker ")
        assert node.call("Clock/shift", 5) == 5  # within the tolerance
        wait_for(lambda: clock_problems(node), lambda found: not found)


def test_new_worker_is_checked_before_the_next_poll(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(worker_watch, "WORKER_STATUS_MS", 10**9)
    program = tmp_path / "clocks.py"
    program.write_text(_PROGRAM + "time.time_ns = lambda: real_time_ns() - 3600 * 10**9\n")
    node = RunningNode(tmp_path / "data")
    node.start()
    try:
        with connected(program, node.ingress_url):
            wait_for(
                lambda: node.admin("GET", "/perdure/cluster").json()["problems"],
                lambda found: any("the clock of worker" in each["what"] for each in found),
            )
    finally:
        node.stop(is_clean=True)
