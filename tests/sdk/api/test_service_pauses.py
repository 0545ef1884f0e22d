"""``perdure services pause`` with real workers: nothing starts, and nothing is lost."""

import subprocess
import sys
from pathlib import Path

import pytest
from tests.sdk.connected_processes import Server, server, worker_on_host
from tests.support.polling import wait_for

from perdure import Cancelled, Service, SyncClient, TerminalError

PROGRAM = """
import asyncio, time
from pathlib import Path
from perdure import Pool, Retry, Service, step

mail, pool, folder = Service("Mail"), Pool("smtp", concurrency=1), Path(__file__).parent

@step(retry=Retry(tries=1))
async def note(text: str) -> None:
    with open(folder / "sent", "a") as file:
        print(text, file=file)
    while not (folder / "open").exists():
        await asyncio.sleep(0.01)

@mail.handler(pools=pool)
async def deliver(name: str) -> str:
    await note(f"{name}-1")
    await note(f"{name}-2")
    return name

@mail.handler(pools=pool)
async def ping(text: str) -> str:
    return text

@step(retry=Retry(tries=1))
def post(number: int) -> int:
    with open(folder / "sent", "a") as file:
        print(number, file=file)
    while not (folder / "open").exists():
        time.sleep(0.01)
    return number

@mail.handler
async def broadcast(count: int) -> int:
    return len(await asyncio.gather(*map(post, range(count))))

@step(retry=Retry(tries=10_000, first=0.01, longest=0.01))
async def knock() -> None:
    (folder / "sent").touch()
    (folder / "open").read_text()

@mail.handler
async def insist() -> None:
    await knock()
"""

mail = Service("Mail", elsewhere=True)


@mail.handler
async def deliver(name: str) -> str: ...


@mail.handler
async def broadcast(count: int) -> int: ...


@mail.handler
async def insist() -> None: ...


def wait_until_held(node: Server, id: str) -> None:
    wait_for(
        lambda: node.admin("GET", f"perdure/invocations/{id}/why")["sentence"],
        lambda sentence: "services resume Mail" in sentence,
    )


def services(node: Server, *arguments: str) -> str:
    command = [
        sys.executable,
        "-m",
        "perdure",
        "services",
        *arguments,
        "--admin-url",
        node.admin_url,
    ]
    return subprocess.check_output(command, stderr=subprocess.STDOUT, text=True)


@pytest.mark.long
def test_pause_outlasts_a_crash_and_a_deploy(tmp_path: Path) -> None:
    program, sent = tmp_path / "mail.py", tmp_path / "sent"
    program.write_text(PROGRAM)
    with (
        server(tmp_path / "data") as node,
        SyncClient(node.ingress_url, admin_url=node.admin_url) as client,
    ):
        with worker_on_host(program, node, "old"):
            running = client.send(deliver, "a")
            wait_for(sent.exists)
            queued, cancelled = client.send(deliver, "b"), client.send(deliver, "c")
            assert "services resume Mail/deliver" in services(node, "pause", "Mail/deliver")
            (tmp_path / "open").touch()
            assert node.call("Mail/ping", "the pool is free") == "the pool is free"
        node.kill()
        node.start()
        program.write_text(PROGRAM.replace("return name", "return name.upper()"))
        with worker_on_host(program, node, "new"):
            with pytest.raises(TerminalError, match="deadline"):
                client.using(deadline=0.2).call(deliver, "d")
            cancelled.cancel()
            with pytest.raises(Cancelled):
                cancelled.result()
            for each in (running, queued):
                why = node.admin("GET", f"perdure/invocations/{each.id}/why")
                assert "services resume Mail/deliver" in why["sentence"]
            assert "Mail/deliver is paused" in str(node.admin("GET", "perdure/cluster")["problems"])
            assert "PAUSED" in services(node, "list")
            assert sent.read_text().split() == ["a-1"]

            assert "Resumed Mail/deliver" in services(node, "resume", "Mail")
            assert (running.result(), queued.result()) == ("A", "B")
            audit = str(node.admin("GET", "perdure/audit"))
            assert all(
                each in audit for each in ("pause_handler", "Mail/deliver", "resume_service")
            )
            assert sorted(sent.read_text().split()) == ["a-1", "a-2", "b-1", "b-2"]


@pytest.mark.long
def test_worker_holds_back_steps_that_are_queued_or_backing_off(tmp_path: Path) -> None:
    program, sent, count = tmp_path / "mail.py", tmp_path / "sent", 400  # more than its threads
    program.write_text(PROGRAM)
    with (
        server(tmp_path / "data") as node,
        SyncClient(node.ingress_url, admin_url=node.admin_url) as client,
        worker_on_host(program, node, "one"),
    ):
        retrying = client.send(insist)
        wait_for(sent.exists)
        mailing = client.send(broadcast, count)
        wait_for(sent.read_text)
        node.admin("POST", "perdure/services/Mail/pause")
        wait_until_held(node, retrying.id)
        (tmp_path / "open").touch()
        wait_until_held(node, mailing.id)
        assert len(sent.read_text().split()) < count

        node.admin("POST", "perdure/services/Mail/resume")
        assert (mailing.result(), retrying.result()) == (count, None)
        assert sorted(map(int, sent.read_text().split())) == [*range(count)]
