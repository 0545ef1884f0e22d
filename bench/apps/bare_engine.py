"""``python -m bench.apps.bare_engine PORT FOLDER``: a lower bound for a durable engine in Python.

The body of each HTTP/1.1 request is a number of steps. The input, each step and the output are
synced with group commit, the handler runs in a second process, and each call leaves one row in
LMDB. There is no recovery, retry, index, expiry or validation, so no real engine can match it.
"""

import asyncio
import os
import re
import socket
import sys
import zlib
from collections.abc import Callable
from itertools import count
from pathlib import Path

import lmdb
import uvloop
from msgspec import json, msgpack

Record = tuple[int, int, bytes]
"""The number of a call, the kind of record, and a JSON value."""
_INPUT, _STEP, _OUTPUT = range(3)
_LOG_BYTES = 8 * 1024 * 1024
_SECTOR_BYTES = 512
_PACKET_BYTES_MAX = 64 * 1024
_HEAD = re.compile(rb".*?\r\n\r\n", re.DOTALL)
_LENGTH = re.compile(rb"content-length: (\d+)", re.IGNORECASE)


class _Batch:
    """Collects records, and passes them on together in the next turn of the event loop."""

    def __init__(self, consume: Callable[[list[Record]], object]) -> None:
        self._consume = consume
        self._records: list[Record] = []
        self._loop = asyncio.get_running_loop()

    def add(self, record: Record) -> None:
        if not self._records:
            self._loop.call_soon(self._flush)
        self._records.append(record)

    def _flush(self) -> None:
        records, self._records = self._records, []
        self._consume(records)


def _connect(link: socket.socket, receive: Callable[[Record], None]) -> _Batch:
    """Passes incoming records to ``receive``. Returns the batch of outgoing ones."""

    def read() -> None:
        if not (packet := link.recv(_PACKET_BYTES_MAX)):
            os._exit(0)  # the other process has exited
        for record in msgpack.decode(packet):
            receive(record)

    asyncio.get_running_loop().add_reader(link, read)
    return _Batch(lambda records: link.send(msgpack.encode(records)))


class _Engine:
    def __init__(self, folder: Path, link: socket.socket) -> None:
        self._file = os.open(folder / "log", os.O_RDWR | os.O_CREAT)
        os.write(self._file, bytes(_LOG_BYTES))  # so that syncs needn't update the file's size
        os.fsync(self._file)
        self._position = 0
        self._tables = lmdb.open(str(folder / "tables"), map_size=2**32)
        self._numbers = count()
        self._running: dict[int, tuple[asyncio.Transport, list[Record]]] = {}
        self._rows: list[tuple[bytes, bytes]] = []
        self._log = _Batch(self._commit)
        self._worker = _connect(link, self._log.add)

    def accept(self, caller: asyncio.Transport, body: bytes) -> None:
        number = next(self._numbers)
        self._running[number] = caller, []
        self._log.add((number, _INPUT, body))

    async def store_rows(self) -> None:
        while True:
            await asyncio.sleep(1)
            rows, self._rows = self._rows, []
            await asyncio.to_thread(self._store, rows)

    def _store(self, rows: list[tuple[bytes, bytes]]) -> None:
        with self._tables.begin(write=True) as transaction:
            transaction.cursor().putmulti(rows)

    def _commit(self, records: list[Record]) -> None:
        content = msgpack.encode(records)
        written = os.pwrite(self._file, zlib.crc32(content).to_bytes(4) + content, self._position)
        os.fdatasync(self._file)
        self._position += written + -written % _SECTOR_BYTES
        self._position %= _LOG_BYTES - _PACKET_BYTES_MAX
        for record in records:
            number, kind, value = record
            caller, journal = self._running[number]
            journal.append(record)
            if kind == _OUTPUT:
                del self._running[number]
                self._rows.append((number.to_bytes(24), msgpack.encode(journal)))
                caller.write(b"HTTP/1.1 200 OK\r\ncontent-length: %d\r\n\r\n" % len(value) + value)
            else:
                self._worker.add(record)


class _Connection(asyncio.Protocol):
    def __init__(self, engine: _Engine) -> None:
        self._engine = engine
        self._received = b""

    def connection_made(self, transport: asyncio.Transport) -> None:
        self._transport = transport

    def data_received(self, data: bytes) -> None:
        self._received += data
        if head := _HEAD.match(self._received):
            body = self._received[head.end() :]
            if len(body) == int(_LENGTH.findall(head[0])[0]):
                self._received = b""
                self._engine.accept(self._transport, body)


async def _serve(port: int, folder: Path, link: socket.socket) -> None:
    engine = _Engine(folder, link)
    await asyncio.get_running_loop().create_server(lambda: _Connection(engine), "127.0.0.1", port)
    await engine.store_rows()


async def _run_handlers(link: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    tasks: dict[int, asyncio.Task[None]] = {}
    recorded: dict[int, asyncio.Future[None]] = {}

    async def handle(number: int, steps: int) -> None:
        for result in range(steps):
            recorded[number] = loop.create_future()
            engine.add((number, _STEP, json.encode(result)))
            await recorded[number]
        engine.add((number, _OUTPUT, json.encode(steps)))
        del tasks[number]

    def receive(record: Record) -> None:
        number, kind, value = record
        if kind == _INPUT:
            tasks[number] = loop.create_task(handle(number, json.decode(value)))
        else:
            recorded.pop(number).set_result(None)

    engine = _connect(link, receive)
    await asyncio.Event().wait()


def main() -> None:
    engine_end, worker_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
    if os.fork():
        worker_end.close()
        uvloop.run(_serve(int(sys.argv[1]), Path(sys.argv[2]), engine_end))
    else:
        engine_end.close()
        uvloop.run(_run_handlers(worker_end))


if __name__ == "__main__":
    main()
