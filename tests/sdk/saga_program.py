"""Random nestings of sagas, tasks and timeouts, which earlier releases can run too.

To record a release's journals, copy this file into its checkout and run:

    python -m tests.sdk.saga_program FILE COUNT
"""

import asyncio
import lzma
import random
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
from tests.sdk.simulated_server import SimulatedServer

from perdure import Saga, Service, TerminalError, step

service = Service("Sagas", elsewhere=True)
# The sagas of the latest replay that have neither succeeded nor compensated.
owed = set[str]()
_LEAVES = ("call", "call", "step", "sleep", "fail")
_BRANCHES = ("saga", "saga", "saga", "gather", "gather", "group", "race", "try", "finally")


@service.handler
async def act(path: str) -> str:
    return path


@step(thread=False)
def work(path: str) -> None:
    pass


@service.handler
async def main(seed: int) -> None:
    owed.clear()
    await _play(seed, "")
    raise TerminalError("the end")


def has_timeouts(seed: int) -> bool:
    return seed % 4 == 0


def make_server(seed: int, **options: float) -> SimulatedServer:
    return SimulatedServer(main.run, seed, input=b"%d" % seed, yields=0.2, **options)


async def finish(server: SimulatedServer, cancel_at: int = -1) -> None:
    """Runs the invocation to its end, and cancels it after ``cancel_at`` events."""
    for turn in range(10_000):
        if server.output is not None:
            return
        if turn == cancel_at:
            server.cancel()
        server.advance()
        await asyncio.sleep(0)
    raise AssertionError(f"stuck after {server.journal[-5:]}")


async def _undo(path: str) -> None:
    await act(f"undo {path}")
    await work(path)
    owed.remove(path)


async def _play(seed: int, path: str) -> None:
    branches = _BRANCHES + ("timeout",) * has_timeouts(seed)
    kinds = _LEAVES * (len(path) > 1) + branches * (len(path) < 5)
    left, right = f"{path}l", f"{path}r"
    match random.Random(f"{seed} {path}").choice(kinds):
        case "call":
            await act(path)
        case "step":
            await work(path)
        case "sleep":
            await asyncio.sleep(1)
        case "fail":
            await act(path)
            raise TerminalError(path)
        case "saga":
            async with Saga() as saga:
                owed.add(path)
                saga.undo(_undo, path)
                await _play(seed, left)
                await _play(seed, right)
            owed.discard(path)
        case "gather":
            await asyncio.gather(_play(seed, left), _play(seed, right), act(path))
        case "group":
            async with asyncio.TaskGroup() as group:
                group.create_task(_play(seed, left))
                await _play(seed, right)
        case "race":
            tasks = [asyncio.create_task(_play(seed, each)) for each in (left, right)]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
            tasks[0].cancel()
        case "try":
            with suppress(TerminalError, ExceptionGroup, TimeoutError):
                await _play(seed, left)
            await _play(seed, right)
        case "finally":
            try:
                await _play(seed, left)
            except (asyncio.CancelledError, TerminalError):
                await _play(seed, right)
                raise
        case "timeout":
            async with asyncio.timeout(5):
                await _play(seed, left)


if __name__ == "__main__":
    servers = [make_server(seed, cut=0) for seed in range(int(sys.argv[2]))]
    for seed, server in enumerate(servers):
        asyncio.run(finish(server, seed * 7 % 60))
    journals = msgspec.msgpack.encode([server.journal for server in servers])
    Path(sys.argv[1]).write_bytes(lzma.compress(journals))
