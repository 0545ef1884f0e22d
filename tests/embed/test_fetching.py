"""Fetching journals concurrently, and in pages while their invocations start new runs."""

import asyncio
from collections.abc import Iterator
from itertools import count, repeat

import msgspec
import pytest

from perdure import TerminalError
from perdure.embed.check.fetching import Skipped, fetch_journals
from perdure.embed.check.read_ahead import READ_AHEAD_COUNT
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


class UnorderedServer:
    """Has 100 invocations, and responds sooner to later requests. ``errors`` holds status codes."""

    def __init__(self, errors: dict[int, int]) -> None:
        self.requested = 0
        self._errors = errors

    async def request(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> bytes:
        if "/replay" not in path:
            row = {"service": "S", "handler": "h", "status": "running"}
            return msgspec.json.encode({"invocations": [row | {"id": str(n)} for n in range(100)]})
        self.requested += 1
        number = int(path.split("/")[3])
        for _ in range(100 - number):
            await asyncio.sleep(0)
        if number in self._errors:
            raise TerminalError(f"journal {number}", code=self._errors[number])
        return b"".join(frames_of(number))


def test_a_bounded_number_of_journals_is_fetched_ahead_and_reported_in_order() -> None:
    async def check() -> None:
        server, skipped, leads = UnorderedServer({3: 409, 4: 404, 5: 409}), [], {}
        async for invocation, recording in fetch_journals(server, "running", skipped.append):
            assert recording.frames == b"".join(frames_of(int(invocation)))
            leads[int(invocation)] = server.requested - int(invocation)
        assert [*leads] == [0, 1, 2, *range(6, 100)]
        assert [each.invocation for each in skipped] == ["3", "5"]
        assert (max(leads.values()), server.requested) == (READ_AHEAD_COUNT, 100)

    asyncio.run(check())


def test_first_error_in_order_ends_all_requests() -> None:
    async def check() -> None:
        with pytest.raises(TerminalError, match="journal 3"):
            async for _ in fetch_journals(UnorderedServer({3: 500, 4: 500}), "running"):
                pass
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(check())
