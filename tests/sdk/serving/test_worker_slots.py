"""A worker runs no more steps than its limits allow, and the rest waits in the server."""

import json
import os
import signal
import urllib.request
from collections import Counter
from pathlib import Path

import pytest
from tests.cli.terminal import Terminal
from tests.sdk.connected_processes import Server, connected, server
from tests.support.polling import wait_for

from perdure import Service

_PROGRAM = """
import asyncio, os, time
from pathlib import Path
from perdure import Service, step

here = Path(__file__).parent
gpu = Service("Gpu", concurrency=1)
cpu = Service("Cpu")

@step
def work(name: str) -> None:
    with (here / "started").open("a") as file:
        file.write(f"{name} {os.getpid()}\\n")
    while not (here / "go").exists():
        time.sleep(0.01)

@gpu.handler
async def render(name: str) -> None:
    await work(name)

@gpu.handler
async def nap() -> None:
    await asyncio.sleep(3600)

@gpu.handler
async def ping() -> str:
    return "pong"

@cpu.handler
async def crunch(name: str) -> None:
    await work(name)
"""

_LATER_PROGRAM = """
import os, sqlite3, time
from pathlib import Path
from perdure import create_step_table
from perdure.sdk.runtime import slots
from perdure.sync import Service, sleep, step

slots.STEP_THREADS_MAX = 1
here = Path(__file__).parent
gpu = Service("Gpu", concurrency=CONCURRENCY)

def connect():
    return sqlite3.connect(here / f"{os.getpid()}.db")

create_step_table(connect)

@step(once=connect)
def work(db, name: str) -> None:
    with (here / "started").open("a") as file:
        file.write(f"{name} {os.getpid()}\\n")
    while not (here / "go").exists():
        time.sleep(0.01)

@gpu.handler
def render(name: str) -> None:
    sleep(0.5)
    work(name)
"""


def write(folder: Path, program: str = _PROGRAM) -> Path:
    (folder / "jobs.py").write_text(program)
    return folder / "jobs.py"


def started(folder: Path, count: int) -> list[list[str]]:
    """Waits until ``count`` steps have started. Returns each step's name and worker pid."""
    path = folder / "started"
    path.touch()
    lines = wait_for(lambda: path.read_text().splitlines(), lambda found: len(found) >= count)
    return [line.split() for line in lines]


def send(node: Server, handler: str, name: str, urgency: int = 3) -> str:
    headers = {"content-type": "application/json", "x-perdure-urgency": str(urgency)}
    url = f"{node.ingress_url.rstrip('/')}/{handler}/send"
    request = urllib.request.Request(url, json.dumps(name).encode(), headers)
    with urllib.request.urlopen(request, timeout=60) as response:
        return str(json.load(response)["invocationId"])


def await_waiting(node: Server, service: str, count: int) -> None:
    def read() -> list[str]:
        with urllib.request.urlopen(f"{node.node_url}metrics", timeout=60) as response:
            lines: list[str] = response.read().decode().splitlines()
        gauge = [each for each in lines if each.startswith("perdure_service_waiting_invocations{")]
        return [each.split()[-1] for each in gauge if f'service="{service}"' in each]

    wait_for(read, lambda found: found == [f"{count}.0"])


@pytest.mark.long
def test_backlog_waits_in_the_server_and_runs_by_urgency(tmp_path: Path) -> None:
    with server(tmp_path / "data") as node, connected(write(tmp_path), node.ingress_url):
        node.call("Gpu/nap/send", None)  # holds no slot
        send(node, "Gpu/render", "first")
        started(tmp_path, 1)
        send(node, "Gpu/render", "late", urgency=7)
        cancelled = send(node, "Gpu/render", "cancelled")
        send(node, "Gpu/render", "usual")
        send(node, "Gpu/render", "urgent", urgency=0)
        await_waiting(node, "Gpu", 4)
        assert node.call("Gpu/ping", None) == "pong"
        node.admin("PATCH", f"invocations/{cancelled}/cancel")
        wait_for(
            lambda: node.admin("GET", f"perdure/invocations/{cancelled}")["status"],
            lambda status: status == "completed",
        )
        (tmp_path / "go").touch()
        assert [name for name, _ in started(tmp_path, 4)] == ["first", "urgent", "usual", "late"]
        await_waiting(node, "Gpu", 0)


@pytest.mark.long
def test_new_worker_takes_what_is_waiting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PERDURE_CONCURRENCY", "2")
    program = write(tmp_path)
    with server(tmp_path / "data") as node, connected(program, node.ingress_url):
        for number in range(6):
            send(node, "Cpu/crunch", str(number))
        await_waiting(node, "Cpu", 4)
        with connected(program, node.ingress_url):
            steps_per_worker = Counter(pid for _, pid in started(tmp_path, 4))
            assert list(steps_per_worker.values()) == [2, 2]
            await_waiting(node, "Cpu", 2)
            (tmp_path / "go").touch()
            started(tmp_path, 6)


@pytest.mark.long
@pytest.mark.parametrize(("concurrency", "limit"), [(1, "service Gpu"), (None, "the thread pool")])
def test_new_worker_takes_a_step_that_waits_in_a_full_one(
    tmp_path: Path, concurrency: int | None, limit: str
) -> None:
    """The handler is synchronous and the step uses ``once``, which the simulation can't cover."""
    program = write(tmp_path, _LATER_PROGRAM.replace("CONCURRENCY", str(concurrency)))
    with server(tmp_path / "data") as node, connected(program, node.ingress_url):
        invocations = [send(node, "Gpu/render", str(number)) for number in range(3)]
        await_waiting(node, "Gpu", 2)
        wait_for(
            lambda: str([node.admin("GET", f"perdure/invocations/{id}") for id in invocations]),
            lambda text: f"all slots of {limit} (limit 1) are in use" in text,
        )
        with connected(program, node.ingress_url):
            assert len({pid for _, pid in started(tmp_path, 2)}) == 2
            await_waiting(node, "Gpu", 1)
            (tmp_path / "go").touch()
            for invocation in invocations:
                node.attach(invocation)
            assert sorted(name for name, _ in started(tmp_path, 3)) == ["0", "1", "2"]
            await_waiting(node, "Gpu", 0)


@pytest.mark.long
def test_backlog_keeps_waiting_when_the_only_worker_is_replaced(tmp_path: Path) -> None:
    with server(tmp_path / "data") as node, connected(write(tmp_path), node.ingress_url):
        for number in range(3):
            send(node, "Gpu/render", str(number))
        ((_, pid),) = started(tmp_path, 1)
        await_waiting(node, "Gpu", 2)
        os.kill(int(pid), signal.SIGKILL)
        started(tmp_path, 2)
        await_waiting(node, "Gpu", 2)
        (tmp_path / "go").touch()
        assert {name for name, _ in started(tmp_path, 4)} == {"0", "1", "2"}


@pytest.mark.slow
def test_workers_are_listed_with_their_steps(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    with (
        server(tmp_path / "data") as node,
        connected(write(tmp_path), node.ingress_url, "--concurrency", "3"),
    ):
        invocation = send(node, "Cpu/crunch", "one")
        ((_, pid),) = started(tmp_path, 1)
        (worker,) = wait_for(
            lambda: node.admin("GET", "perdure/workers")["workers"],
            lambda found: found[0]["is_responsive"],
        )
        assert (worker["pid"], worker["program"]) == (int(pid), "jobs")
        assert (worker["running_steps"], worker["concurrency"]) == (1, 3)
        assert worker["oldest_step"]["invocation"] == invocation
        terminal = Terminal(capsys, monkeypatch)
        wait_for(
            lambda: terminal.type("workers", "list", "--admin-url", node.admin_url).out,
            lambda text: all(each in text for each in (pid, "active", "1/3", "work since")),
        )
        (tmp_path / "go").touch()


@pytest.mark.parametrize("limit", [0, -1, 1.5, True])
def test_concurrency_must_be_a_positive_integer(limit: object) -> None:
    with pytest.raises(ValueError, match="concurrency must be a positive integer"):
        Service("Gpu", elsewhere=True, concurrency=limit)
