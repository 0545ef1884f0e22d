"""``resource``: what all steps of a process share."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from pathlib import Path

import pytest

from perdure import resource
from perdure.sdk.api.resources import close_resources

_request = ContextVar("request", default="none")


def _make_clients(log: list[str]) -> tuple[object, object]:
    @resource
    async def pool() -> AsyncIterator[str]:
        log.append("open pool")
        await asyncio.sleep(0)
        yield "pool"
        await asyncio.sleep(0)
        log.append("close pool")

    @resource
    async def client() -> AsyncIterator[str]:
        found = await pool()
        log.append("open client")
        yield f"client of {found}"
        log.append("close client")

    return pool, client


def test_is_opened_once_and_the_last_one_is_closed_first() -> None:
    log = list[str]()
    pool, client = _make_clients(log)

    async def use() -> None:
        assert set(await asyncio.gather(*(client() for _ in range(5)))) == {"client of pool"}
        assert await pool() == "pool"
        assert await client() is await client()

    expected = ["open pool", "open client", "close client", "close pool"]
    for _ in range(2):  # another event loop needs its own
        asyncio.run(use())
        assert log == expected
        log.clear()


def test_can_be_opened_again_after_it_was_closed() -> None:
    log = list[str]()
    pool, _ = _make_clients(log)

    async def use() -> None:
        for _ in range(2):
            assert await pool() == "pool"
            await close_resources()
        await close_resources()

    asyncio.run(use())
    assert log == ["open pool", "close pool"] * 2


def test_failed_opening_is_tried_again_at_the_next_use() -> None:
    tries = list[int]()

    @resource
    async def client() -> AsyncIterator[int]:
        tries.append(len(tries))
        await asyncio.sleep(0)
        if len(tries) == 1:
            raise ConnectionRefusedError("busy")
        yield len(tries)

    async def use() -> None:
        found = await asyncio.gather(client(), client(), return_exceptions=True)
        assert list(map(type, found)) == [ConnectionRefusedError] * 2
        assert await client() == 2

    asyncio.run(use())


def test_caller_that_is_cancelled_disturbs_no_other_one() -> None:
    opened = list[str]()

    @resource
    async def client() -> AsyncIterator[str]:
        opened.append(_request.get())
        async with asyncio.TaskGroup() as group:  # has to end in the task in which it began
            waiting = group.create_task(asyncio.sleep(3600))
            yield "client"
            waiting.cancel()
        opened.append("closed")

    async def use() -> None:
        _request.set("of the first step")
        first, second = (asyncio.ensure_future(client()) for _ in range(2))
        await asyncio.sleep(0)
        first.cancel()
        assert await second == "client"

    asyncio.run(use())
    assert opened == ["none", "closed"]


def test_failure_when_it_is_closed_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    @resource
    async def client() -> AsyncIterator[str]:
        yield "client"
        raise ValueError("was it open?")

    async def use() -> None:
        await client()

    asyncio.run(use())
    assert "failed to close the resource client" in caplog.text
    assert "was it open?" in caplog.text


def test_threads_share_one_without_await() -> None:
    opened = list[str]()

    @resource
    def settings() -> Iterator[str]:
        opened.append("settings")
        yield "settings"

    @resource
    def engine() -> Iterator[list[str]]:
        if len(opened) < 2:
            settings()
            opened.append("engine")
            raise ConnectionRefusedError("busy")
        yield [settings()]

    with pytest.raises(ConnectionRefusedError):
        engine()
    with ThreadPoolExecutor(8) as threads:
        found = list(threads.map(lambda _: engine(), range(50)))
    assert all(each is found[0] for each in found)
    assert opened == ["settings", "engine"]


_PROGRAM = """
import multiprocessing, os, sys
from perdure import resource

def note(text):
    print(os.getpid() == parent, text, flush=True)

@resource
def engine():
    note("open")
    yield object()
    note("close")

def use():
    engine()

parent = os.getpid()
engine()
if (child := os.fork()) == 0:
    use()
    sys.exit()
os.waitpid(child, 0)
process = multiprocessing.get_context("fork").Process(target=use)
process.start()
process.join()
"""


@pytest.mark.slow
def test_process_closes_only_what_it_has_opened() -> None:
    done = subprocess.run(
        [sys.executable, "-c", _PROGRAM], capture_output=True, text=True, timeout=60
    )
    lines = done.stdout.splitlines()
    assert lines[0] == "True open" and lines[-1] == "True close", done
    assert [line for line in lines if line.startswith("True")] == ["True open", "True close"]
    assert lines[1:3] == ["False open", "False close"]
    assert lines[3] == "False open"  # and Python 3.11 lets no function run at the end of the other


def test_mistakes_are_errors_where_they_are_written() -> None:
    here = Path(__file__).name
    with pytest.raises(TypeError, match=rf"{here}:\d+ is not a generator"):

        @resource  # type: ignore[arg-type]
        async def client() -> str:
            return "client"

    with pytest.raises(TypeError, match=rf"{here}:\d+ has parameters"):

        @resource  # type: ignore[arg-type]
        def engine(url: str) -> Iterator[str]:
            yield url
