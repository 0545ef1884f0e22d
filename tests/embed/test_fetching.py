"""Fetching a journal in pages while its invocation starts new runs."""

import asyncio
from collections.abc import Iterator
from itertools import count, repeat

import msgspec

from perdure.embed.check.fetching import Skipped, fetch_journals
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType, encode_frame


def frames_of(run: int) -> list[bytes]:
    start = pb.StartMessage(known_entries=1, random_seed=run).SerializeToString()
    return [
        encode_frame(MessageType.START, start),
        encode_frame(MessageType.INPUT_COMMAND, b"%d" % run),
    ]


class Server:
    """Sends one frame per page. ``runs`` yields the current run for each request."""

    def __init__(self, runs: Iterator[int]) -> None:
        self._runs = runs

    async def request(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> bytes:
        if "/replay" in path:
            return frames_of(next(self._runs))[int(path.rpartition("=")[2])]
        row = {"id": "inv_1", "service": "S", "handler": "h", "status": "running"}
        return msgspec.json.encode({"invocations": [row]})


def fetch(runs: Iterator[int]) -> tuple[list[bytes], list[Skipped]]:
    skipped = list[Skipped]()

    async def collect() -> list[bytes]:
        journals = fetch_journals(Server(runs), "running", skipped.append)
        return [recording.frames async for _, recording in journals]

    return asyncio.run(collect()), skipped


def test_pages_of_different_runs_are_not_mixed() -> None:
    assert fetch(iter([1, *repeat(2, 5)])) == ([b"".join(frames_of(2))], [])


def test_journal_that_keeps_changing_is_reported_as_skipped() -> None:
    journals, (skipped,) = fetch(count(1))
    assert not journals and "new runs" in skipped.reason
