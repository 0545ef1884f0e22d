"""Child processes: nothing survives the child, and the child doesn't survive its parent."""

import asyncio
import os
import select
import signal
import subprocess
import sys

import pytest

from perdure.core.processes.child_process import (
    arm_lifeline,
    describe_exit,
    is_shortage,
    start_child,
)

PYTHON = (sys.executable, "-c")
PRELUDE = """
import os, signal, subprocess, sys, time
from perdure.core.processes import child_process
if {has_watchdog}:
    child_process._F_SETSIG = None
"""
# Starts a process, and then holds the GIL forever.
BUSY_CHILD = """
import re
assert child_process.arm_lifeline()
subprocess.Popen(["sleep", "60"])
print(os.getpid(), flush=True)
re.match("(a+)+$", "a" * 99 + "b")
"""
PARENT = """
child_process.start_child([sys.executable, "-c", sys.argv[1]])
time.sleep(60)
"""


def is_closed_by_all(pipe: int) -> bool:
    """Waits until every process that inherited the pipe has exited."""
    return bool(select.select([pipe], [], [], 20)[0]) and os.read(pipe, 1) == b""


def test_wait_returns_although_a_descendant_holds_the_output() -> None:
    ours, theirs = os.pipe()
    child = start_child(["sh", "-c", "sleep 60 & exit 3"], stdout=theirs)
    os.close(theirs)
    assert asyncio.run(child.wait()) == 3
    assert is_closed_by_all(ours)
    os.close(ours)


def test_cancelled_wait_leaves_the_child_running() -> None:
    async def main() -> None:
        child = start_child(["sleep", "60"])
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(child.wait(), 0.01)
        assert child.poll() is None
        child.signal_group(signal.SIGTERM)
        assert describe_exit(await child.wait()) == "SIGTERM"
        child.kill()  # does nothing

    asyncio.run(main())


@pytest.mark.slow
@pytest.mark.parametrize("has_watchdog", [False, True])
@pytest.mark.parametrize("victims", ["parent", "both"])
def test_group_dies_with_a_killed_parent(has_watchdog: bool, victims: str) -> None:
    prelude = PRELUDE.format(has_watchdog=has_watchdog)
    command = [*PYTHON, prelude + PARENT, prelude + BUSY_CHILD]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
        child = int(parent.stdout.readline())
        if victims == "both":
            parent.send_signal(signal.SIGSTOP)  # so that it can't clean up
            os.kill(child, signal.SIGKILL)
        parent.kill()
        assert is_closed_by_all(parent.stdout.fileno())


@pytest.mark.slow
def test_fork_of_the_parent_does_not_keep_the_child_alive() -> None:
    prelude = PRELUDE.format(has_watchdog=False)
    forking = PARENT.replace("time.sleep(60)", "os.fork() or os.close(1)\nsys.stdin.read()")
    command = [*PYTHON, prelude + forking, prelude + BUSY_CHILD]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as parent:
        parent.stdout.readline()
        parent.kill()
        assert is_closed_by_all(parent.stdout.fileno())


@pytest.mark.slow
def test_fork_that_is_terminated_immediately_dies_alone() -> None:
    program = """
import asyncio
async def main():
    received = []
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, received.append, 1)
    child_process.reset_signals_in_forks([signal.SIGTERM])
    for _ in range(20):
        if (pid := os.fork()) == 0:
            time.sleep(5)
            os._exit(0)
        os.kill(pid, signal.SIGTERM)
        assert os.waitpid(pid, 0)[1] == signal.SIGTERM
    await asyncio.sleep(0.01)
    assert not received
asyncio.run(main())
"""
    subprocess.run([*PYTHON, PRELUDE.format(has_watchdog=False) + program], check=True)


def test_lifeline_of_another_process_is_ignored(monkeypatch: pytest.MonkeyPatch) -> None:
    assert not arm_lifeline()
    monkeypatch.setenv("_PERDURE_LIFELINE", "1:0")
    assert not arm_lifeline()


def test_failed_start_leaks_no_descriptors() -> None:
    before = len(os.listdir("/dev/fd"))
    with pytest.raises(FileNotFoundError) as raised:
        start_child(["/no/such/program"])
    assert not is_shortage(raised.value)
    assert len(os.listdir("/dev/fd")) == before
