"""Random handlers that leave tasks behind, which earlier releases can run too.

To record a release's journals, copy this file into its checkout and run:

    python -m tests.sdk.task_program FILE COUNT
"""

import asyncio
import lzma
import random
import sys
from contextlib import suppress
from pathlib import Path

import msgspec
from tests.sdk.saga_program import act, finish, service, work
from tests.sdk.simulated_server import SimulatedServer

from perdure import TerminalError

_LEAVES = ("call", "step", "step", "sleep", "poll", "fail")
_BRANCHES = ("task", "task", "gather", "race", "as_completed", "shield", "cancel", "cleanup")


@service.handler
async def leave_tasks(seed: int) -> None:
    await _play(seed, "")


def make_server(seed: int, **options: float) -> SimulatedServer:
    return SimulatedServer(leave_tasks.run, seed, input=b"%d" % seed, yields=0.2, **options)


async def _poll(path: str) -> None:
    while True:
        await act(path)


async def _play(seed: int, path: str) -> None:
    kinds = _LEAVES * (len(path) > 1) + _BRANCHES * (len(path) < 4)
    kind = random.Random(f"{seed} {path}").choice(kinds)

    async def play(side: str) -> None:
        await _play(seed, path + side)
        await work(path + side)

    tasks = []
    match kind:
        case "call":
            await act(path)
        case "step":
            await work(path)
        case "sleep":
            await asyncio.sleep(1)
        case "poll":
            tasks.append(asyncio.create_task(_poll(path)))
        case "fail":
            raise TerminalError(path)
        case "task":
            tasks.append(asyncio.create_task(play("l")))
            await _play(seed, f"{path}r")
        case "gather":
            with suppress(TerminalError):
                await asyncio.gather(play("l"), play("r"))
        case "race":
            tasks += [asyncio.create_task(play(side)) for side in "lr"]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        case "as_completed":
            await next(iter(asyncio.as_completed([play("l"), play("r")])))
        case "shield":
            tasks += [asyncio.shield(play("l")), asyncio.create_task(play("r"))]
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        case "cancel":
            tasks.append(asyncio.create_task(play("l")))
            await work(path)
            tasks[0].cancel()
        case "cleanup":
            try:
                await play("l")
            except asyncio.CancelledError:
                await play("r")
                raise


if __name__ == "__main__":
    servers = [make_server(seed, cut=0) for seed in range(int(sys.argv[2]))]
    for seed, server in enumerate(servers):
        asyncio.run(finish(server, 10 + seed if seed % 3 == 0 else -1))
    journals = msgspec.msgpack.encode([server.journal for server in servers])
    Path(sys.argv[1]).write_bytes(lzma.compress(journals))
