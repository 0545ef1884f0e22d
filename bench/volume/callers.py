"""Sends the full node's workload at a steady rate from a thread, and records every call.

Unlike ``bench.loadgen``, it gives each call its own payload, and runs until it is stopped.
"""

import asyncio
import random
import threading
import time
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from typing import NamedTuple

from bench.volume.documents import ENVELOPE_ORDERS, Documents
from bench.volume.mix import Mix, Request

_TIMEOUT_SECONDS = 60
# A connection that has been idle for longer isn't reused, because the node may be closing it.
_IDLE_SECONDS = 5

_Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class Call(NamedTuple):
    """A finished call. Times are from ``time.monotonic``. Without a response, the status is 0."""

    path: str
    started_at: float
    ended_at: float
    status: int = 0
    id: str = ""
    output_crc: int = 0


@contextmanager
def calling(port: int, stored: int, per_s: float) -> Iterator[list[Call]]:
    """Yields a list that grows as calls finish. On exit, waits for the calls in flight."""
    callers = _Callers(port, Mix(stored))
    thread = threading.Thread(target=lambda: asyncio.run(callers.run(per_s)))
    thread.start()
    try:
        yield callers.calls
    finally:
        callers.is_stopping = True
        thread.join()


class _Callers:
    def __init__(self, port: int, mix: Mix) -> None:
        self.calls: list[Call] = []
        self.is_stopping = False
        self._port = port
        self._mix = mix
        self._inputs = Documents(ENVELOPE_ORDERS)
        self._idle: list[tuple[float, _Connection]] = []

    async def run(self, per_s: float) -> None:
        dice, started_at = random.Random(0), time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            for slot in count():
                # One call at a random time in each slot keeps pace with the expiries exactly.
                await asyncio.sleep(started_at + (slot + dice.random()) / per_s - time.monotonic())
                if self.is_stopping:
                    break
                tasks.create_task(self._call(self._mix.draw(time.time_ns() // 1_000_000)))
        for _, (_, writer) in self._idle:
            writer.close()

    async def _call(self, request: Request) -> None:
        started_at, connection = time.monotonic(), None
        try:
            async with asyncio.timeout(_TIMEOUT_SECONDS):
                connection = await self._connect()
                response = await self._exchange(connection, request)
        except (OSError, asyncio.IncompleteReadError):
            response = (0, "", 0)
        self.calls.append(Call(request.path, started_at, time.monotonic(), *response))
        if connection is not None and response[0] == 200:
            self._idle.append((time.monotonic(), connection))
        elif connection is not None:
            connection[1].close()

    async def _connect(self) -> _Connection:
        while self._idle:
            since, connection = self._idle.pop()
            if time.monotonic() - since < _IDLE_SECONDS:
                return connection
            connection[1].close()
        return await asyncio.open_connection("127.0.0.1", self._port)

    async def _exchange(self, connection: _Connection, request: Request) -> tuple[int, str, int]:
        (reader, writer), body = connection, self._inputs.make()
        lines = [f"POST {request.path} HTTP/1.1", "host: localhost"]
        lines += ["content-type: application/octet-stream", f"content-length: {len(body)}"]
        if request.idempotency_key is not None:
            lines.append(f"idempotency-key: {request.idempotency_key}")
        writer.write("\r\n".join([*lines, "", ""]).encode() + body)
        status, *fields = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        headers = {name.lower(): text for name, text in (each.split(": ", 1) for each in fields)}
        output = await reader.readexactly(int(headers.get("content-length", 0)))
        return int(status.split()[1]), headers.get("x-restate-id", ""), zlib.crc32(output)
