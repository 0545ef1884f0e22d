"""The engine and its services in one process."""

import asyncio
import gc
import json
import os
import signal
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from tests.support.polling import until
from tests.support.ports import free_port, is_listening
from tests.support.sample_shop import (
    Stock,
    buy,
    loops,
    nap,
    remember_loop,
    see_users,
    shop,
    user,
)

import perdure
from perdure import (
    App,
    Client,
    RetryLater,
    Service,
    SyncClient,
    TerminalError,
    Unreachable,
)
from perdure.core.errors import BadRequest, DataDirectoryLocked
from perdure.embed.embedded_node import EmbeddedNode
from perdure.embed.engine import Embedded
from perdure.server.listeners import HttpListeners


@pytest.mark.slow
def test_state_survives_a_stop(tmp_path: Path) -> None:
    async def work() -> None:
        for left in (9, 8):
            async with Embedded(tmp_path, shop, Stock) as engine:
                assert await engine.call(buy, "tea", "4242") == f"charged 4242, {left} left"
                with pytest.raises(TerminalError, match="sold out"):
                    await engine.call(Stock("tea").reserve, 11)

    asyncio.run(work())


@pytest.mark.slow
def test_accepted_call_keeps_its_meaning_if_the_handler_gets_an_argument(tmp_path: Path) -> None:
    before, now = (Service("Mails", elsewhere=True) for _ in range(2))

    @before.handler
    async def remind(who: dict[str, Any]) -> str:
        raise RetryLater(0.01)

    @now.handler(name="remind")
    async def remind_in(who: dict[str, Any], language: str = "en") -> str:
        return f"{who['who']} {language}"

    async def main() -> str:
        async with Embedded(tmp_path, before) as engine:
            await engine.using(idempotency_key="1").send(remind, {"who": "ada"})
        async with Embedded(tmp_path, now) as engine:
            return await engine.using(idempotency_key="1").call(remind_in, {})

    assert asyncio.run(main()) == "ada en"


@pytest.mark.slow
def test_waiting_handler_has_passed_a_guard_that_a_restart_adds(tmp_path: Path) -> None:
    before, now = (Service("Holds", elsewhere=True) for _ in range(2))

    @before.handler
    async def hold() -> bool:
        return await perdure.signal("collected", bool)

    @now.handler(name="hold")
    async def guarded_hold() -> bool:
        is_new = perdure.changed("notify")
        await perdure.signal("collected", bool)
        return is_new

    async def main() -> bool:
        async with Embedded(tmp_path, before, admin="127.0.0.1:0") as engine:
            id = (await engine.send(hold)).id
            url = f"{engine.admin_url}/perdure/invocations/{id}"
            await until(lambda: asyncio.to_thread(_get, url), lambda row: "collected" in str(row))
        async with Embedded(tmp_path, now) as engine:
            invocation = engine.invocation(guarded_hold, id)
            await invocation.signal("collected", True)
            return await invocation.result()

    assert asyncio.run(main()) is False


@pytest.mark.slow
def test_only_one_process_uses_a_folder(tmp_path: Path) -> None:
    async def work() -> None:
        async with Embedded(tmp_path, shop, Stock):
            said = rf"^\[DIR0001\] [^[]* process {os.getpid()}.*use perdure.Client"
            with pytest.raises(DataDirectoryLocked, match=said):
                await Embedded(tmp_path, shop, Stock).start()

    asyncio.run(work())


def test_programs_without_event_loop_block() -> None:
    with Embedded(None, shop, Stock) as engine, ThreadPoolExecutor(4) as threads:
        assert engine.call(buy, "tea", "4242") == "charged 4242, 9 left"
        calls = [threads.submit(engine.call, Stock("tea").reserve, 1) for _ in range(8)]
        assert sorted(call.result() for call in calls) == [*range(1, 9)]
        with pytest.raises(TerminalError, match="sold out"):
            engine.using(idempotency_key="too many").call(Stock("tea").reserve, 2)


@pytest.mark.slow
def test_other_programs_call_it_through_ports(tmp_path: Path) -> None:
    async def work() -> None:
        addresses = {"ingress": "127.0.0.1:0", "admin": "127.0.0.1:0"}
        async with Embedded(tmp_path, shop, Stock, **addresses) as engine:
            async with Client(engine.ingress_url) as client:
                assert await client.call(Stock("tea").reserve, 3) == 7
            assert await asyncio.to_thread(_reserve, engine.ingress_url) == 5
            found = await asyncio.to_thread(_get, f"{engine.admin_url}/deployments")
            assert [each["uri"] for each in found["deployments"]] == ["http://embedded.invalid/"]

    asyncio.run(work())


@pytest.mark.slow
def test_stop_does_not_wait_for_another_request(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise `perdure dev` would pause after each change while a browser is connected."""
    monkeypatch.setattr(HttpListeners, "last_request_ms", 600_000)

    async def work() -> None:
        engine = Embedded(tmp_path, shop, ingress="127.0.0.1:0")
        await engine.start()
        port = int(engine.ingress_url.rstrip("/").rpartition(":")[2])
        reader, writer = await asyncio.open_connection("127.0.0.1", port)
        writer.write(b"GET /restate/health HTTP/1.1\r\nhost: localhost\r\n\r\n")
        assert (await reader.readline()).startswith(b"HTTP/1.1 200")
        async with asyncio.timeout(60):
            await engine.stop()
        writer.close()

    asyncio.run(work())


def _reserve(url: str) -> int:
    with SyncClient(url) as client:
        sent = client.using(idempotency_key="once").send(Stock("tea").reserve, 2)
        assert client.using(idempotency_key="once").send(Stock("tea").reserve, 2) == sent
        return client.call(Stock("tea").reserve, 0)


def _get(url: str) -> dict[str, list[dict[str, str]]]:
    with urllib.request.urlopen(url) as response:
        return dict(json.load(response))


@pytest.mark.slow
def test_ended_calls_leave_nothing_to_the_garbage_collector(tmp_path: Path) -> None:
    async def work() -> None:
        async with Embedded(tmp_path, shop, Stock) as engine:
            gc.disable()
            try:
                await engine.call(remember_loop)
                await until(lambda: loops[0]() is None)
            finally:
                gc.enable()

    asyncio.run(work())


def test_handlers_dont_see_the_context_variables_of_callers() -> None:
    """Else one caller's handler could act for another one, as their requests share callbacks."""

    async def call(engine: Embedded, name: str) -> list[str]:
        user.set(name)
        return await engine.call(see_users)

    async def work() -> None:
        user.set("program")
        async with Embedded(None, shop, Stock) as engine:
            seen = await asyncio.gather(*(call(engine, name) for name in ("ada", "bob")))
            assert seen == [["program", "program"]] * 2

    asyncio.run(work())


class Inverting:
    """Changes every byte."""

    def encode(self, content: bytes) -> bytes:
        return bytes(255 - byte for byte in content)

    decode = encode


@pytest.mark.slow
def test_clients_use_the_codec_of_the_application(tmp_path: Path) -> None:
    async def work() -> None:
        app = App(shop, Stock, codec=Inverting())
        async with Embedded(tmp_path, app, ingress="127.0.0.1:0") as engine:
            assert await engine.call(buy, "tea", "4242") == "charged 4242, 9 left"
            async with Client(engine.ingress_url, codec=Inverting()) as client:
                assert await client.call(Stock("tea").reserve, 3) == 6

    asyncio.run(work())


@pytest.mark.slow
def test_calls_fail_when_the_engine_has_failed(tmp_path: Path) -> None:
    async def work() -> None:
        failures = list[BaseException]()
        async with Embedded(tmp_path, shop, Stock, on_failure=failures.append) as engine:
            waiting = asyncio.create_task(engine.call(nap, 60.0))
            await asyncio.sleep(0)
            engine._engine.supervisor.fail(RuntimeError("a bug"))
            with pytest.raises(Unreachable):
                await waiting
            with pytest.raises(Unreachable, match="has failed: a bug"):
                await engine.call(buy, "tea", "4242")
            assert [str(failure) for failure in failures] == ["a bug"]

    asyncio.run(work())


@pytest.mark.slow
def test_engine_fails_if_its_metadata_cant_be_written(tmp_path):
    async def work():
        failed = asyncio.get_running_loop().create_future()
        async with Embedded(tmp_path, shop, Stock, on_failure=failed.set_result) as engine:
            (folder,) = tmp_path.rglob("metadata")
            (folder / "key.tmp").mkdir()
            with pytest.raises(IsADirectoryError):
                await engine._engine.node.components.metadata.registers.cas("key", None, b"")
            failure = await asyncio.wait_for(failed, 20)
            assert failure.code == "DIR0006"
            assert "Is a directory" in failure.message
            with pytest.raises(Unreachable):
                await engine.call(buy, "tea", "4242")

    asyncio.run(work())


@pytest.mark.slow
def test_failed_engine_shuts_down_even_if_on_failure_raises(tmp_path):
    def on_failure(error):
        raise ValueError("the callback has a bug too")

    async def work():
        async with Embedded(tmp_path, shop, Stock, on_failure=on_failure) as engine:
            waiting = asyncio.create_task(engine.call(nap, 60.0))
            await asyncio.sleep(0)
            engine._engine.supervisor.fail(RuntimeError("a bug"))
            with pytest.raises(Unreachable):
                await asyncio.wait_for(waiting, 20)

    asyncio.run(work())


_PROGRAM = """
import asyncio, sys
from perdure import Embedded, Service, step

counter = Service("Counter")

@step(thread=False)
def write(number: int) -> None:
    print(number, flush=True)

@counter.handler
async def count(limit: int) -> str:
    for number in range(limit):
        await write(number)
    return "counted"

async def main() -> None:
    async with Embedded(sys.argv[1]) as engine:
        call = engine.using(idempotency_key="only once")
        print(await call.call(count, 300), flush=True)

asyncio.run(main())
"""


@pytest.mark.long
def test_killed_program_continues_where_it_was(tmp_path: Path) -> None:
    command = [sys.executable, "-c", _PROGRAM, str(tmp_path)]
    seen = list[str]()
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        while len(seen) < 20:
            seen.append(process.stdout.readline().strip())
        os.kill(process.pid, signal.SIGKILL)
        seen += process.stdout.read().split()
    again = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True, timeout=60)
    lines = again.stdout.split()
    # Only the step that was under way may run twice.
    assert int(lines[0]) >= int(seen[-1])
    assert lines == [*map(str, range(int(lines[0]), 300)), "counted"]


@pytest.mark.slow
def test_early_call_waits_until_the_services_are_registered(monkeypatch) -> None:
    port, register = free_port(), EmbeddedNode._register_services
    early = Service("Early", elsewhere=True)

    @early.handler
    async def ping() -> None: ...

    async def call_and_register(node: EmbeddedNode) -> None:
        caller.connect(("127.0.0.1", port))
        caller.sendall(b"POST /Early/ping HTTP/1.1\r\nHost: localhost\r\n\r\n")
        for _ in range(20):  # enough iterations of the event loop to answer a request
            await asyncio.sleep(0)
        await register(node)

    monkeypatch.setattr(EmbeddedNode, "_register_services", call_and_register)
    with socket.socket() as caller, Embedded(None, early, ingress=f"127.0.0.1:{port}"):
        assert caller.recv(4096).startswith(b"HTTP/1.1 200")


def test_failed_registration_closes_the_port() -> None:
    port, invalid = free_port(), Service("Invalid", elsewhere=True)

    @invalid.handler(schedule="99 * * * *")
    async def ping() -> None: ...

    with pytest.raises(BadRequest), Embedded(None, invalid, ingress=f"127.0.0.1:{port}"):
        pass
    assert not is_listening(port)
