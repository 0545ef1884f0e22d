"""A handler that cancels a compensating saga from a function with one of asyncio's names.

To record a release's journal, copy this file into its checkout and run:

    python -m tests.sdk.runtime.named_cancels FILE
"""

import asyncio
import lzma
import sys
from pathlib import Path

import msgspec
from tests.sdk.handler_runs import make
from tests.sdk.saga_program import act, finish
from tests.sdk.simulated_server import SimulatedServer

from perdure import Saga, TerminalError


def _on_timeout(task):
    task.cancel()


@make
async def buy() -> list[str]:
    undone, is_undoing = [], asyncio.Event()

    async def undo(name):
        is_undoing.set()
        undone.append(await act(name))

    async def order():
        async with Saga() as saga:
            saga.undo(undo, "refund")
            saga.undo(undo, "release")
            await asyncio.gather(act("ship"), fail())

    async def fail():
        raise TerminalError("sold out")

    task = asyncio.create_task(order())
    await is_undoing.wait()
    _on_timeout(task)
    await asyncio.gather(task, return_exceptions=True)
    return undone


if __name__ == "__main__":
    server = SimulatedServer(buy.run, 1, cut=0)
    asyncio.run(finish(server))
    Path(sys.argv[1]).write_bytes(lzma.compress(msgspec.msgpack.encode(server.journal)))
