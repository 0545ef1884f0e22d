"""An invocation that keeps killing its worker fails or is paused, and the others finish."""

import asyncio
import os
import signal
import sys
from collections import Counter

import pytest
from tests.support.calls import NoResponse, post_json, request
from tests.support.child_process import ManagedProcess
from tests.support.polling import until
from tests.support.server_process import ServerProcess
from tests.system.process.supervised import supervised

pytestmark = pytest.mark.long

PROGRAM = """
import asyncio, os, signal
from perdure import Service, step

jobs = Service("Jobs")

def count(name):
    with open(os.environ["STARTS"]) as starts:
        return starts.read().count(name)

@step
async def work(name: str) -> None:
    with open(os.environ["STARTS"], "a") as starts:
        starts.write(name + "\\n")
    await asyncio.sleep(0.2)
    if name == "poison":
        os.kill(os.getpid(), signal.SIGKILL)
    while count(name) < 3 and count("poison") < 5:  # stay for two deaths, to become a suspect
        await asyncio.sleep(0.05)

@jobs.handler
async def run(name: str) -> None:
    await work(name)

@jobs.handler
async def ping() -> None: ...
"""
OTHERS = [f"job-{number}" for number in range(5)]
# `perdure run` is then the worker itself, so nothing reports its crashes.
UNSUPERVISED = """
import sys
from perdure.sdk.serving import command_line
command_line._needs_supervisor = lambda options: False
command_line.run(sys.argv[1:])
"""

ISOLATED_PROGRAM = """
import asyncio, os, pathlib, signal
from perdure import Retry, Service, current_step, step

FOLDER = pathlib.Path(os.environ["FOLDER"])
jobs = Service("Jobs")

async def work(name: str) -> None:
    with open(FOLDER / "starts", "a") as starts:
        starts.write(f"{name} {current_step().attempt} {os.getpid()} {os.getppid()}\\n")
    while not (FOLDER / name).exists():
        await asyncio.sleep(0.02)
    if name == "poison":
        os.kill(os.getpid(), signal.SIGKILL)

@jobs.handler
async def run(call: tuple[str, int | None]) -> None:
    name, tries = call
    await step(work, retry=Retry(tries=tries, first=0.01))(name)

@jobs.handler
async def pid() -> int:
    return os.getpid()
"""


def read_starts(folder, name):
    """Returns the attempt number, process id and parent's id of each start of a step."""
    path = folder / "starts"
    lines = [line.split() for line in path.read_text().splitlines()] if path.exists() else []
    return [tuple(map(int, rest)) for each, *rest in lines if each == name]


async def wait_for_start(folder, name, count):
    async def read():
        return read_starts(folder, name)

    return (await until(read, lambda starts: len(starts) >= count))[-1]


@pytest.mark.parametrize(("command", "tries"), [("up", 2), ("run", None)])
def test_crashes_in_isolation_count_as_failed_attempts(tmp_path, command, tries):
    async def isolate():
        async with supervised(tmp_path, ISOLATED_PROGRAM, command) as system:
            await system.wait_for_worker()
            innocent = await system.send("run", ["innocent", 1])
            await wait_for_start(tmp_path, "innocent", 1)
            (tmp_path / "poison").touch()
            poison = await system.send("run", ["poison", tries])
            await system.wait_for_status(poison, "completed" if tries else "paused")
            (tmp_path / "innocent").touch()
            await system.wait_for_status(innocent, "completed")
            assert await system.result(innocent) is None
            if tries:
                message = (await system.result(poison))["message"]
                assert message == "step work failed 2 times: its process died with SIGKILL"
            log = system.server.log_path.read_text().partition("invoker.crash.isolated")[2]
            assert "step 'work' of Jobs/run" in log and "SIGKILL" in log

    asyncio.run(isolate())
    attempts = [attempt for attempt, _, _ in read_starts(tmp_path, "poison")]
    assert attempts == [1, 1, *range(1, (tries or 3) + 1)]
    assert len(read_starts(tmp_path, "innocent")) <= 3


def test_killing_all_workers_never_fails_a_step(tmp_path):
    async def kill():
        async with supervised(tmp_path, ISOLATED_PROGRAM, "up") as system:
            await system.wait_for_worker()
            id = await system.send("run", ["innocent", 1])
            for count in (1, 2):
                _, worker, _ = await wait_for_start(tmp_path, "innocent", count)
                os.kill(worker, signal.SIGKILL)
            _, isolated, parent = await wait_for_start(tmp_path, "innocent", 3)
            assert parent == await system.wait_for_worker()
            os.kill(parent, signal.SIGSTOP)  # so that it can't report between the two kills
            os.kill(isolated, signal.SIGKILL)
            os.kill(parent, signal.SIGKILL)
            (tmp_path / "innocent").touch()
            await system.wait_for_status(id, "completed")
            assert await system.result(id) is None

    asyncio.run(kill())


def test_culprit_is_paused_if_workers_are_unsupervised(tmp_path):
    asyncio.run(scenario(tmp_path))


async def scenario(tmp_path):
    (tmp_path / "jobs.py").write_text(PROGRAM)
    starts = tmp_path / "starts"
    server = ServerProcess(tmp_path)
    url = f"http://127.0.0.1:{server.ingress_port}"
    command = [sys.executable, "-c", UNSUPERVISED, str(tmp_path / "jobs.py"), "--connect", url]
    worker = ManagedProcess("worker", command, tmp_path / "worker.log", {"STARTS": str(starts)})

    async def ping():
        try:
            return (await request(server.ingress_port, "POST", "/Jobs/ping")).status
        except NoResponse:
            return None

    async def send(name):
        response = await post_json(server.ingress_port, "/Jobs/run/send", name, {})
        return response.json()["invocationId"]

    async def statuses():
        if worker.exit_code() is not None:
            worker.start()
        paths = [f"/perdure/invocations/{id}" for id in ids]
        answers = await asyncio.gather(*(request(server.admin_port, "GET", each) for each in paths))
        return [each.json()["status"] for each in answers]

    try:
        server.start()
        await server.wait_healthy()
        worker.start()
        await until(ping, lambda status: status == 200, details=worker.log_tail)
        ids = [await send(name) for name in [*OTHERS, "poison"]]
        expected = [*["completed"] * len(OTHERS), "paused"]
        await until(statuses, lambda found: found == expected)
    finally:
        worker.close()
        server.close()
    counts = Counter(starts.read_text().split())
    assert counts.pop("poison") <= 5
    assert max(counts.values()) <= 3
    assert "Jobs/run" in server.log_tail().partition("invoker.crash.paused")[2]
