"""How long one service's timers wait while many timers of another service are due."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from datetime import UTC, datetime

import uvloop

from bench.client_load import declare_handler
from bench.intervals import ROUNDS_MIN
from bench.processes import BenchFailed
from bench.ratios.rows import PROGRAM, Row, Run
from bench.shapes.node import FINISHED, Node
from perdure import Client, TerminalError

_BATCH = 500
_FILL_CLIENTS = 250
_SHORT_SECONDS = 0.01
_RETRY_SECONDS = 4
"""A retry is stored as a timer only in a scope, and only if its delay is two seconds or more."""
_HEAD_START_SECONDS = 0.5
"""The batches of the burst are due at slightly different times. All must be due first."""
_PROBES = 5


def measure_timers(run: Run) -> Iterator[Row]:
    """Measures each wait as the number of the burst's calls that finish during it."""
    count = run.size(30_000)
    rounds = [_measure_waits(run, count) for _ in range(ROUNDS_MIN)]
    names = [name for name in rounds[0] if name != "call"]
    for name in names:
        what = f"Wait of {name} behind {count:,} due timers / of a call"
        yield Row(what, [(waits[name], waits["call"]) for waits in rounds], "calls", 4)


def _measure_waits(run: Run, count: int) -> dict[str, int]:
    with run.nodes.start(program=PROGRAM) as node:
        due = _schedule_burst(node, count)
        waits = uvloop.run(_probe(node, due + _HEAD_START_SECONDS))
    if not waits["call"]:
        raise BenchFailed("no call of the burst finished during a call: raise --scale")
    return waits


def _schedule_burst(node: Node, count: int) -> float:
    """Sends delayed calls that are all due at about the same time, and returns that time."""
    trial, started = range(min(count, 4 * _BATCH)), time.time()
    node.load("/Other/ping/send?delay=86400s", trial, clients=_FILL_CLIENTS)
    due = time.time() + 2 * (time.time() - started) * count / len(trial) + 2 * _RETRY_SECONDS
    for first in range(0, count, _BATCH):
        if (seconds := due - time.time()) < _RETRY_SECONDS:
            raise BenchFailed("the machine slowed down while the burst was being scheduled")
        numbers = range(first, min(first + _BATCH, count))
        node.load(f"/Work/once/send?delay={seconds * 1e3:.0f}ms", numbers, clients=_FILL_CLIENTS)
    return due


async def _probe(node: Node, start: float) -> dict[str, int]:
    """Returns the median wait of each kind of call, from the time ``start`` until its response."""
    pause, retry_at = declare_handler("Shop", "pause"), declare_handler("Shop", "retry_at")

    async def exceed_deadline() -> None:
        try:
            await client.using(deadline=datetime.fromtimestamp(start, UTC)).call(pause, 3_600)
        except TerminalError as error:
            if "deadline" not in error.message.lower():
                raise BenchFailed(f"a call with a deadline failed: {error}") from error

    async def count_after(call: Callable[[], Awaitable[object]], sent_at: float) -> int:
        async def count_once() -> int:
            await asyncio.sleep(sent_at - time.time())
            await call()
            return node.count(FINISHED)

        return sorted(await asyncio.gather(*(count_once() for _ in range(_PROBES))))[_PROBES // 2]

    async with Client(f"http://127.0.0.1:{node.system.port}") as client:
        # Sent early, so that these calls rest in the tables when their timers become due.
        early, scoped = start - _RETRY_SECONDS, client.using(scope="probes")
        probes = {
            "call": (lambda: client.call(declare_handler("Shop", "plain"), 0), start),
            "a 10 ms sleep": (lambda: client.call(pause, _SHORT_SECONDS), start),
            "a deadline": (exceed_deadline, early),
            "a stored retry": (lambda: scoped.call(retry_at, start), early),
        }
        before, *after = await asyncio.gather(
            count_after(lambda: asyncio.sleep(0), start),
            *(count_after(*probe) for probe in probes.values()),
        )
    return {name: total - before for name, total in zip(probes, after, strict=True)}
