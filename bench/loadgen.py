"""Generates HTTP load in a separate process, and returns latencies and rates.

The separate process keeps the generator's CPU time out of the servers'. A load ends after its
number of requests, its time, or its deadline, whichever comes first.
"""

import asyncio
import os
import random
import ssl
from collections.abc import Callable, Sequence
from functools import partial
from multiprocessing import get_context
from time import perf_counter, process_time
from typing import NamedTuple, TypeVar

import uvloop

from perdure.core.entropy import SystemEntropy
from perdure.web.codec_interface import Headers
from perdure.web.codec_selection import make_client_codec
from perdure.web.connection_pool import HttpClient
from perdure.web.request_stream import Origin, RequestStream, StreamFailure

STREAMS_PER_CONNECTION = 50
"""More clients get more connections. The number is below every server's limit: a client that
exceeds the limit before the server has announced it may be disconnected."""
T = TypeVar("T")


class Load(NamedTuple):
    """The requests of a load. ``{n}`` in ``path``, ``body`` and ``idempotency_key`` becomes the
    request's number. ``{random}`` in ``path`` and ``idempotency_key`` becomes a random key."""

    port: int
    path: str
    body: bytes
    requests: int
    concurrency: int
    http_version: str = "HTTP/2.0"
    core: str = "auto"
    seconds_max: float = 0.0  # no request begins after this time; 0: no limit
    deadline_s: float = 30.0  # requests without a response by then have failed
    keys: int = 0  # {n} starts again at this number; 0: never
    idempotency_key: str = ""
    authority_file: str = ""  # of the server's certificate; empty: without TLS
    api_key: str = ""
    pause_s: float = 0.0  # of each client after a response
    first: int = 0  # number of the first request
    host: str = "127.0.0.1"
    content_type: str = "application/json"
    arrivals_per_s: float = 0.0  # requests begin at random times, not after responses; 0: off


class Outcome(NamedTuple):
    """The result of a load. Latencies are in seconds, sorted."""

    seconds: float
    latencies: list[float]
    failures: int
    statuses: dict[int, int]
    cpu_s: float  # of the load generator

    @property
    def answered(self) -> int:
        return len(self.latencies)

    @property
    def rate(self) -> float:
        """Responses per second; failed requests count, too."""
        return self.answered / self.seconds

    def quantile_ms(self, share: float) -> float:
        """Returns a quantile of the latencies in milliseconds: 0.99 returns p99."""
        return self.latencies[min(int(self.answered * share), self.answered - 1)] * 1e3


class _Call:
    """One request. Reports its end to the driver."""

    def __init__(self, driver: "_Driver", client: HttpClient) -> None:
        self.driver, self.client = driver, client
        self.started = perf_counter()
        self.status = 0
        self.stream: RequestStream

    def on_response(self, status: int, headers: Headers) -> None:
        self.status = status

    def on_body(self, data: bytes) -> None:
        self.stream.consumed(len(data))

    def on_end(self) -> None:
        self.driver.finish(self)

    def on_failed(self, failure: StreamFailure) -> None:
        self.status = 0
        self.driver.finish(self)

    def on_writable(self) -> None:
        pass


class _Driver:
    """Keeps ``concurrency`` requests open, or begins them at a mean rate, until the load ends."""

    def __init__(self, load: Load) -> None:
        self.load = load
        connections = -(-min(load.concurrency, load.requests) // STREAMS_PER_CONNECTION)
        make_codec = partial(make_client_codec, load.core)
        make_tls = partial(ssl.create_default_context, cafile=load.authority_file or None)
        self.clients = [
            HttpClient(make_codec, SystemEntropy(), make_tls=make_tls) for _ in range(connections)
        ]
        scheme = "https" if load.authority_file else "http"
        self.origin = Origin(scheme, load.host, load.port, load.http_version)
        self.body_parts = load.body.split(b"{n}")
        self.begun = self.ended = 0
        self.latencies: list[float] = []
        self.statuses: dict[int, int] = {}
        self.is_done = asyncio.Event()
        self.started = perf_counter()
        self.loop = asyncio.get_running_loop()

    async def run(self) -> Outcome:
        cpu_before = process_time()
        if self.load.arrivals_per_s:
            await self.begin_at_random_times()
        else:
            for number in range(min(self.load.concurrency, self.load.requests)):
                self.begin(self.clients[number % len(self.clients)])
        try:
            await asyncio.wait_for(self.is_done.wait(), self.load.deadline_s)
        except TimeoutError:
            self.statuses[0] = self.statuses.get(0, 0) + self.begun - self.ended
            self.ended = self.begun
        seconds = perf_counter() - self.started
        # Closing the clients fails open requests, which are already counted above.
        latencies, statuses, ended = sorted(self.latencies), dict(self.statuses), self.ended
        for client in self.clients:
            client.close()
        succeeded = sum(count for status, count in statuses.items() if 200 <= status < 300)
        return Outcome(seconds, latencies, ended - succeeded, statuses, process_time() - cpu_before)

    async def begin_at_random_times(self) -> None:
        # Systems that are compared get the same arrivals, but loads with other paths don't.
        dice, due = random.Random(self.load.path), perf_counter()
        for number in range(self.load.requests):
            due += dice.expovariate(self.load.arrivals_per_s)
            await asyncio.sleep(due - perf_counter())
            self.begin(self.clients[number % len(self.clients)])

    def begin(self, client: HttpClient) -> None:
        load = self.load
        number = str(load.first + (self.begun % load.keys if load.keys else self.begun))
        self.begun += 1
        call = _Call(self, client)
        headers = [(b"content-type", load.content_type.encode())]
        if load.idempotency_key:
            key = _fill_in(load.idempotency_key, number)
            headers.append((b"idempotency-key", key.encode()))
        if load.api_key:
            headers.append((b"authorization", f"Bearer {load.api_key}".encode()))
        body = number.encode().join(self.body_parts)
        if load.http_version == "HTTP/1.1":  # otherwise, the body would be chunked
            headers.append((b"content-length", b"%d" % len(body)))
        path = _fill_in(load.path, number)
        call.stream = client.open(self.origin, "POST", path, headers, call)
        call.stream.write(body)
        call.stream.end()

    def finish(self, call: _Call) -> None:
        if self.is_done.is_set():
            return
        self.ended += 1
        self.latencies.append(perf_counter() - call.started)
        self.statuses[call.status] = self.statuses.get(call.status, 0) + 1
        if self.load.arrivals_per_s:
            if self.ended == self.load.requests:
                self.is_done.set()
        elif self.load.pause_s:
            self.loop.call_later(self.load.pause_s, self.go_on, call.client)
        else:
            self.go_on(call.client)

    def go_on(self, client: HttpClient) -> None:
        """Begins the next request of a client, unless the load is over."""
        limit = self.load.seconds_max
        is_late = limit > 0 and perf_counter() - self.started >= limit
        if self.begun < self.load.requests and not is_late:
            self.begin(client)
        elif self.ended == self.begun:
            self.is_done.set()


def _fill_in(template: str, number: str) -> str:
    text = template.replace("{n}", number)
    return text.replace("{random}", os.urandom(16).hex()) if "{random}" in text else text


def drive(load: Load) -> Outcome:
    """Runs a load in this process."""

    async def main() -> Outcome:
        return await _Driver(load).run()

    return uvloop.run(main())


def drive_together(loads: Sequence[Load]) -> list[Outcome]:
    """Runs several loads at the same time."""

    async def main() -> list[Outcome]:
        return await asyncio.gather(*(_Driver(load).run() for load in loads))

    return uvloop.run(main())


class Generator:
    """A process that runs loads one after the other."""

    def __init__(self) -> None:
        self._pool = get_context("spawn").Pool(1)

    def drive(self, load: Load) -> Outcome:
        return self._pool.apply(drive, (load,))

    def drive_together(self, loads: Sequence[Load]) -> list[Outcome]:
        return self._pool.apply(drive_together, (loads,))

    def run(self, function: Callable[..., T], *arguments: object) -> T:
        """Calls a function in the generator's process."""
        return self._pool.apply(function, arguments)

    def close(self) -> None:
        self._pool.terminate()
        self._pool.join()
