"""Generates load through perdure's ``Client``, as an application does.

``Client`` speaks Restate's ingress protocol, so every system gets the same requests: HTTP/1.1, a
connection for each concurrent call, and an automatic idempotency key.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from functools import cache
from itertools import count
from time import perf_counter, process_time
from typing import Any, NamedTuple

import uvloop

from bench.loadgen import Outcome
from perdure import Client, Object, Service, TerminalError, Unreachable, handler


class Calls(NamedTuple):
    """The calls of a load. ``path`` is ``/Service[/key]/handler[/send]``, as on the ingress."""

    port: int
    path: str
    argument: object
    requests: int
    concurrency: int
    seconds_max: float = math.inf  # no call begins after this time
    deadline_s: float = 30.0  # calls without a response by then have failed
    keys: int = 1  # {n} in an object's key counts up to this number, and starts again
    delay_s: float = 0.0  # of a send


def drive(calls: Calls) -> Outcome:
    """Runs a load in this process."""
    return uvloop.run(_drive(calls))


async def _drive(calls: Calls) -> Outcome:
    numbers, latencies, statuses = count(), list[float](), Counter[int]()

    async def keep_calling(call: Callable[[int], Awaitable[object]]) -> None:
        while (number := next(numbers)) < calls.requests:
            begun = perf_counter()
            if number >= calls.concurrency and begun - started >= calls.seconds_max:
                return
            status = 0  # remains if the deadline cancels the call
            try:
                await call(number)
                status = 200
            except TerminalError as error:
                status = error.code
            except Unreachable:
                status = 0
            finally:
                statuses[status] += 1
                latencies.append(perf_counter() - begun)

    async with Client(f"http://127.0.0.1:{calls.port}") as client:
        call = _bind(client, calls)
        started, cpu_before = perf_counter(), process_time()
        clients = asyncio.gather(*(keep_calling(call) for _ in range(calls.concurrency)))
        try:
            await asyncio.wait_for(clients, calls.deadline_s)
        except TimeoutError:
            assert statuses[0], "the calls that were cancelled count as failures"
        seconds, cpu_s = perf_counter() - started, process_time() - cpu_before
    failures = statuses.total() - statuses[200]
    return Outcome(seconds, sorted(latencies), failures, dict(statuses), cpu_s)


def _bind(client: Client, calls: Calls) -> Callable[[int], Awaitable[object]]:
    """Returns a function that makes the call with a given number."""
    service, *key, name = calls.path.removesuffix("/send").split("/")[1:]
    options = client.using(delay=calls.delay_s)
    start = options.send if calls.path.endswith("/send") else options.call
    if not key:
        declared = declare_handler(service, name)
        return lambda _: start(declared, calls.argument)
    kind = _declare_object(service, name)
    keys = [key[0].replace("{n}", str(number)) for number in range(calls.keys)]
    return lambda number: start(getattr(kind(keys[number % len(keys)]), name), calls.argument)


@cache
def declare_handler(service: str, name: str) -> Any:
    """Declares a handler that takes and returns any JSON, as callers of other languages do."""

    async def remote(argument: Any) -> Any: ...

    remote.__name__ = name
    return Service(service).handler(remote)


@cache
def _declare_object(service: str, name: str) -> Any:
    async def remote(self: Object, argument: Any) -> Any: ...

    remote.__name__ = name
    return type(service, (Object,), {name: handler(remote)})
