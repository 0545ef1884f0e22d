"""Overviews of the web UI that stay open: ``python -m bench.open_overviews PORT COUNT``.

Each one asks the admin port for the same data as the page in a browser does, as often, but needs
hardly any CPU time itself. The times are spread at random, as if the pages had been open for long.
"""

import asyncio
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from random import Random

import uvloop

from bench.processes import BenchFailed, Process

# Seconds between two looks, as `useData` in admin/ui/static/parts/api.js has them while invocations
# end all the time.
_PAUSES = {
    "/perdure/overview": 5.0,
    "/perdure/overview/failed": 5.0,
    "/perdure/cluster": 10.0,
    "/perdure/history?range=1h": 10.0,
    "/perdure/overview/history": 30.0,
    "/services": 60.0,
    "/deployments": 10.0,
    "/perdure/deployments": 10.0,
    "/perdure/session": 30.0,
}
_WATCHED = "/perdure/watch?topics=cluster,overview,registry"
_REQUEST = (
    "GET {} HTTP/1.1\r\nhost: 127.0.0.1\r\naccept: application/json\r\naccept-language: en\r\n"
    "sec-fetch-site: same-origin\r\nuser-agent: Mozilla/5.0\r\n\r\n"
)
_LENGTH = re.compile(rb"content-length: *(\d+)", re.IGNORECASE)
_READ_BYTES = 65_536
_ALL_OPEN = "all are open"


@contextmanager
def open_overviews(port: int, count: int, folder: Path) -> Iterator[None]:
    """Keeps overviews open in another process."""
    log = folder / "overviews.log"
    log.unlink(missing_ok=True)
    command = [sys.executable, "-m", "bench.open_overviews", str(port), str(count)]
    process = Process(command, {}, log)
    try:
        process.wait_printed(_ALL_OPEN)
        yield
        process.check_running()
    finally:
        process.kill()


async def _open(port: int, count: int) -> None:
    """Opens pages, and keeps them open until one fails."""
    random = Random()
    async with asyncio.TaskGroup() as tasks:
        for _ in range(count):
            page = _Page(*await asyncio.open_connection("127.0.0.1", port))
            hints = _Page(*await asyncio.open_connection("127.0.0.1", port))
            tasks.create_task(page.keep_reading(random))
            tasks.create_task(hints.watch())
        print(_ALL_OPEN, flush=True)


class _Page:
    """A connection of a page."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader = reader
        self._writer = writer

    async def watch(self) -> None:
        """Receives hints."""
        self._writer.write(_REQUEST.format(_WATCHED).encode())
        while await self._reader.read(_READ_BYTES):
            pass
        raise BenchFailed("the node has closed a stream of hints")

    async def keep_reading(self, random: Random) -> None:
        """Reads all data of the page at intervals."""
        loop = asyncio.get_running_loop()
        due = [(loop.time() + random.uniform(0, pause), at) for at, pause in _PAUSES.items()]
        while True:
            at, target = min(due)
            await asyncio.sleep(at - loop.time())
            await self._read(target)
            due.remove((at, target))
            due.append((loop.time() + _PAUSES[target], target))

    async def _read(self, target: str) -> None:
        self._writer.write(_REQUEST.format(target).encode())
        head = await self._reader.readuntil(b"\r\n\r\n")
        length = _LENGTH.search(head)
        if not head.startswith(b"HTTP/1.1 200") or length is None:
            raise BenchFailed(f"{target}: {head!r}")
        await self._reader.readexactly(int(length[1]))


if __name__ == "__main__":
    uvloop.run(_open(int(sys.argv[1]), int(sys.argv[2])))
