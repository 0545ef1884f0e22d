"""A handler with timers that have the same due time, callback and arguments.

To record the journals of 0.8.0, copy this file into its checkout, replace ``self.attempt`` with
``self.invocation``, and run:

    python -m tests.sdk.runtime.equal_timers FILE
"""

import asyncio
import lzma
import sys
from pathlib import Path

import msgspec
from tests.sdk.handler_runs import make
from tests.sdk.saga_program import act, finish
from tests.sdk.simulated_server import SimulatedServer

CANCELLED = ([], [0], [1], [0, 1])


@make
async def remind(cancelled: list[int]) -> int:
    loop, calls = asyncio.get_running_loop(), []

    def call(names):
        calls.append(act(names[0]))

    timers = [loop.call_later(1, call, ["remind"]) for _ in range(2)]
    for index in cancelled:
        timers[index].cancel()
    loop.call_later(1, call, ["remind"])
    await asyncio.sleep(2)
    return len(await asyncio.gather(*calls))


class PunctualServer(SimulatedServer):
    """Completes commands in order, so that the longest timer fires last. Replays after each."""

    def __init__(self, cancelled):
        super().__init__(remind.run, 0, input=msgspec.json.encode(cancelled), cut=0, close=0)

    def _choose(self):
        if self.due:
            self.journal.append(self.due.pop(0))
            self.attempt.on_connection_lost()
            self._is_over = True
        return True


if __name__ == "__main__":
    servers = [*map(PunctualServer, CANCELLED)]
    for server in servers:
        asyncio.run(finish(server))
    journals = [server.journal for server in servers]
    Path(sys.argv[1]).write_bytes(lzma.compress(msgspec.msgpack.encode(journals)))
