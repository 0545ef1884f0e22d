"""A child process sends heartbeats for a worker, but only while its event loop is blocked."""

import asyncio
import ctypes
import select
import socket
import subprocess
import sys

import pytest
from tests.support.polling import until
from tests.web.proxies import clear_proxy_variables

from perdure.sdk.serving import heartbeat, heartbeat_child
from perdure.sdk.serving.heartbeat import Heartbeat

pytestmark = pytest.mark.slow


@pytest.fixture
def children(monkeypatch):
    clear_proxy_variables(monkeypatch)
    monkeypatch.setattr(heartbeat, "_TICK_S", 0.02)
    monkeypatch.setattr(heartbeat_child, "BLOCKED_S", 0.2)
    started, spawn = list[subprocess.Popen](), heartbeat._spawn

    def record(*arguments):
        started.append(spawn(*arguments))
        return started[-1]

    monkeypatch.setattr(heartbeat, "_spawn", record)
    return started


def test_heartbeats_are_sent_while_a_step_holds_the_gil(children, monkeypatch):
    monkeypatch.setenv("PERDURE_AUTH_TOKEN", "key")

    async def check(listener):
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        async with asyncio.TaskGroup() as tasks:
            sender = Heartbeat(url, lambda: "/connect?blocked=7", pytest.fail)
            assert await sender.start(tasks)
            children[0].kill()
            await until(lambda: len(children) == 2)
            while not select.select([listener], [], [], 0)[0]:
                await asyncio.sleep(0.1)
                ctypes.PyDLL(None).usleep(500_000)
            with listener.accept()[0] as connection:
                request = connection.recv(4096)
            sender._task.cancel()
        return request

    with socket.create_server(("127.0.0.1", 0)) as listener:
        request = asyncio.run(asyncio.wait_for(check(listener), 30))
    assert request.startswith(b"POST /connect?blocked=7 ") and b"Bearer key" in request
    assert [child.poll() is not None for child in children] == [True, True]


def test_child_ignores_a_shutdown_signal_and_exits_with_its_worker(children):
    ours, theirs = socket.socketpair()
    with ours, theirs:
        child = heartbeat._spawn("http://127.0.0.1:0", theirs)
        assert ours.recv(1)
        child.terminate()
    assert child.wait(10) == 0


def test_worker_without_an_interpreter_warns_and_offers_no_heartbeats(monkeypatch):
    monkeypatch.setattr(sys, "executable", "false")
    warnings = []

    async def check():
        async with asyncio.TaskGroup() as tasks:
            sender = Heartbeat("http://127.0.0.1:0", str, warnings.append)
            return [await sender.start(tasks) for _ in range(2)]

    assert asyncio.run(check()) == [False, False]
    assert len(warnings) == 1 and "it exited immediately" in warnings[0]
