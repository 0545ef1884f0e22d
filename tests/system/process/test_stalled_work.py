"""A cluster reports each kind of stalled queue, and none of the queues that are merely waiting."""

import asyncio
import os
import re
import signal
import sys

import pytest
from tests.sdk.connected_processes import Server, connected
from tests.support.calls import post_json, request
from tests.support.child_process import ManagedProcess
from tests.support.cluster import Cluster
from tests.support.polling import until, wait_for
from tests.system.process.commands import perdure

pytestmark = pytest.mark.long

_PROGRAM = """
import asyncio, itertools
from pathlib import Path
from perdure import Object, Retry, Service, current_step, handler, signal, step

is_repaired = Path(__file__).with_name("repaired").exists

@step
async def download(reports: bool = False) -> None:
    for count in itertools.count():
        if is_repaired():
            return
        if reports:
            current_step().progress(count)
        await asyncio.sleep(0.1)

@step
async def resize() -> None:
    await asyncio.sleep(0.3)

@step(retry=Retry(first=0.2, factor=1))
async def connect() -> None:
    if not is_repaired():
        raise ConnectionError

@step(timeout=3600)
async def export() -> None:
    await asyncio.Event().wait()

@step(stall_timeout=3600)
async def scan() -> None:
    await asyncio.Event().wait()

@step(timeout=1, retry=Retry(first=0.01, factor=1))
async def expire() -> None:
    if not is_repaired():
        await asyncio.Event().wait()

async def act(how: str) -> None:
    match how:
        case "hang":
            async with asyncio.timeout(3600):
                await download()
        case "report": await download(reports=True)
        case "work": await resize()
        case "export": await export()
        case "scan": await scan()
        case "expire": await expire()
        case "fail": await connect()
        case "call": await fetch()
        case "sleep": await asyncio.sleep(3600)
        case "ask": await signal("approved", bool)

prices, pooled = Service("Prices"), Service("Pooled")
mail, images = Service("Mail", concurrency=2), Service("Images", concurrency=2)

@prices.handler
async def fetch() -> None: await download()

@prices.handler(schedule="* * * * * *")
async def refresh() -> None: await act("call")

@prices.handler(schedule="* * * * * *")
async def approve() -> None: await act("ask")

@pooled.handler
async def query(how: str) -> None: await act(how)

@mail.handler
async def deliver(how: str) -> None: await act(how)

@images.handler
async def convert(how: str) -> None: await act(how)

class Cart(Object):
    @handler
    async def run(self, how: str) -> None: await act(how)

class Account(Object):
    @handler
    async def run(self, how: str) -> None: await act(how)

class Feed(Object):
    @handler
    async def run(self, how: str) -> None: await act(how)

class Healthy(Object):
    @handler
    async def run(self, how: str) -> None: await act(how)
"""
# The healthy queues come first, so that a false alarm would precede the true ones.
_CALLS = [
    ("Images/convert", "hang", 1),
    ("Images/convert", "work", 60),
    *((f"Healthy/{how}/run", how, 2) for how in ("report", "sleep", "ask", "export", "scan")),
    ("Healthy/alone/run", "hang", 1),
    ("Mail/deliver", "hang", 8),
    ("Pooled/query", "hang", 6),
    ("Cart/ada/run", "hang", 2),
    ("Account/ada/run", "fail", 2),
    ("Feed/ada/run", "expire", 2),
]
_EXPECTED = [
    "calls to Mail/deliver .* no progress in step 'download'",
    "object of Account .* of Account/ada/run keeps failing",
    "object of Cart .* of Cart/ada/run has made no progress in step 'download'",
    "object of Feed .* keeps failing in step 'expire'",
    "pool @db .* of Pooled/query has made no progress",
    "schedule Prices/refresh .* waiting for .* of Prices/fetch, which has made no progress",
]


def is_expected(stalls):
    return len(stalls) == len(_EXPECTED) and all(map(re.search, _EXPECTED, stalls))


async def stall_and_repair(cluster, worker, folder):
    await cluster.wait_healthy()
    worker.start()
    node = cluster.nodes[0]

    async def read_problems(text):
        problems = (await request(node.admin_port, "GET", "/perdure/cluster")).json()["problems"]
        return [each for each in problems if text in each["what"]]

    async def read_stalls():
        return sorted(each["what"] for each in await read_problems("stalled"))

    await until(
        lambda: request(node.admin_port, "GET", "/services/Pooled"),
        lambda response: response.status == 200,
        details=worker.log_tail,
    )
    for command in ("limits set @db --concurrency 3", "limits join Pooled/* @db"):
        code, output = perdure(node, *command.split())
        assert code == 0, output
    for target, how, count in _CALLS:
        for _ in range(count):
            assert (await post_json(node.ingress_port, f"/{target}/send", how)).status == 202
    stalls = await until(read_stalls, is_expected)
    _, schedule = perdure(node, "schedules", "describe", "Prices/refresh", "--runs", "1")
    assert schedule["running_invocations"][0] in stalls[-1]
    (held,) = await until(lambda: read_problems("is held up"), lambda notes: len(notes) == 1)
    assert held["severity"] == "note" and "Prices/approve" in held["what"]
    # The first probe sets the LSNs that the node must reach, so a follower may fail it.
    await until(lambda: request(node.own_port, "GET", "/ready"), lambda probe: probe.status == 200)
    (folder / "repaired").touch()
    await until(read_stalls, lambda stalls: not stalls)
    code, output = perdure(node, "schedules", "pause", "Prices/approve")
    assert code == 0, output
    await until(lambda: read_problems("is held up"), lambda notes: not notes)


def test_timeout_still_counts_after_a_worker_has_died(tmp_path):
    program = tmp_path / "jobs.py"
    program.write_text(_PROGRAM)
    node = Server(tmp_path / "data")

    def wait_for_step(id, other_than=None):
        def read_pid():
            step = node.admin("GET", f"perdure/invocations/{id}").get("running_step", {})
            return step.get("worker", {}).get("pid")

        return wait_for(read_pid, lambda pid: pid not in (None, other_than))

    node.start()
    try:
        with connected(program, node.ingress_url):
            id = node.call("Healthy/ada/run/send", "export")["invocationId"]
            pid = wait_for_step(id)
            os.kill(pid, signal.SIGKILL)
            wait_for_step(id, other_than=pid)
            wait_for(
                lambda: node.admin("GET", f"perdure/progress/invocations?ids={id}")["invocations"],
                lambda found: (found[0]["state"], found[0]["timeout_ms"]) == ("running", 3_600_000),
            )
    finally:
        node.kill()


def test_only_stalled_queues_are_reported(tmp_path):
    cluster, program = Cluster(tmp_path), tmp_path / "jobs.py"
    program.write_text(_PROGRAM)
    for node in cluster.nodes:
        node.command[2] = "tests.system.process.impatient_server"
    url = f"http://127.0.0.1:{cluster.nodes[0].ingress_port}"
    command = [sys.executable, "-m", "perdure", "run", str(program), "--connect", url]
    worker = ManagedProcess("worker", command, tmp_path / "worker.log", {})
    try:
        cluster.start()
        asyncio.run(stall_and_repair(cluster, worker, tmp_path))
    finally:
        worker.close()
        cluster.close()
