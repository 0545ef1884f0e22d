"""How late the runs of many schedules start: ``python -m bench.schedules --count 10000``.

A node in this process has that many schedules, each with a run a minute. The jitter spreads them.
Lateness is measured by the handler: from the planned time with its jitter to its first line.
"""

import argparse
import asyncio
import tempfile
import time
from functools import partial

from perdure import Embedded, Service, invocation
from perdure.core.durations import parse_duration
from perdure.core.errors import PerdureError
from perdure.core.hashing import key_partition_key
from perdure.core.schedule_times import PLANNED_HEADER, SCHEDULE_HEADER
from perdure.engine.commands.commands import PutSchedule
from perdure.engine.tables.schedules import Definition, Times
from perdure.node.partition.gateway import Gateway
from perdure.node.schedules.intervals import read_time
from perdure.node.schedules.occurrences import read_times
from perdure.node.schedules.zones import find_zone

TIMES = Times(every=("1m",), jitter_ms=parse_duration("1m"))
late_ms: list[float] = []
jobs = Service("Jobs")


@jobs.handler
async def run() -> None:
    headers = invocation().headers
    planned_ms = read_time(headers[PLANNED_HEADER], find_zone("UTC"))
    due_ms = planned_ms + read_times(TIMES).jitter_ms(headers[SCHEDULE_HEADER], planned_ms)
    late_ms.append(time.time() * 1000 - due_ms)


async def put(gateway: Gateway, count: int) -> None:
    """Stores the schedules, some hundred at a time."""
    definition = Definition("Jobs/run", b"", (), TIMES)
    for first in range(0, count, 200):
        stored = [
            asyncio.get_running_loop().create_future()
            for _ in range(first, min(first + 200, count))
        ]
        for number, done in enumerate(stored, first):
            name = f"job-{number}"
            command, key = PutSchedule(name, definition), key_partition_key(name)
            gateway.propose(command, key, done.set_result, partial(_fail, done))
        await asyncio.gather(*stored)


def _fail(done: "asyncio.Future[object]", error: PerdureError) -> None:
    done.set_exception(error)


async def measure(count: int, seconds: float) -> None:
    """Prints how late the runs were, and the CPU time that they took."""
    with tempfile.TemporaryDirectory() as folder:
        async with Embedded(folder, jobs) as engine:
            runtime = engine._engine.node.components.runtime
            assert runtime is not None
            await put(runtime.gateway, count)
            await asyncio.sleep(61 - time.time() % 60)  # from then on, runs are due evenly
            late_ms.clear()
            cpu = time.process_time()
            await asyncio.sleep(seconds)
            cpu = time.process_time() - cpu
            found = sorted(late_ms)
            at = {share: found[int(len(found) * share)] for share in (0.5, 0.9, 0.99)}
            print(
                f"{count} schedules, {len(found) / seconds:.0f} runs a second: "
                f"p50 {at[0.5]:.1f} ms, p90 {at[0.9]:.1f} ms, p99 {at[0.99]:.1f} ms late; "
                f"{cpu / len(found) * 1000:.2f} ms of CPU a run"
            )


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--count", type=int, default=10_000)
    parser.add_argument("--seconds", type=float, default=60)
    options = parser.parse_args()
    asyncio.run(measure(options.count, options.seconds))
