"""Sagas compensate in any nesting, wherever their attempts end and whichever release began them."""

import asyncio
import json
import lzma
from pathlib import Path

import msgspec
import pytest
from tests.sdk import saga_program
from tests.sdk.handler_runs import make, run
from tests.sdk.saga_program import act, finish, has_timeouts, make_server

from perdure import Saga, TerminalError
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType

_RECORDINGS = sorted(Path(__file__).parent.glob("sagas-*.msgpack.xz"))


@pytest.mark.parametrize("seed", range(24))
def test_every_saga_compensates_after_its_calls_have_ended(seed: int) -> None:
    server = make_server(seed, close=0.2, version=5 + seed % 3)
    asyncio.run(finish(server, seed * 7 % 60))
    unfinished = dict[int, str]()
    for kind, payload in server.journal:
        if kind == MessageType.CALL_COMMAND:
            call = pb.CallCommandMessage.FromString(payload)
            path = json.loads(call.parameter)
            assert call.is_compensation == bool(call.undoes_from) == path.startswith("undo ")
            if call.is_compensation:
                block = path.removeprefix("undo ")
                assert not any(each.startswith(block) for each in unfinished.values())
            unfinished[call.result_completion_id] = path
        elif kind == MessageType.CALL_COMPLETION:
            del unfinished[pb.NotificationMessage.FromString(payload).completion_id]
    assert has_timeouts(seed) or not saga_program.owed


@pytest.mark.long
@pytest.mark.parametrize("recording", _RECORDINGS, ids=lambda path: path.name)
@pytest.mark.parametrize("half", [0, pytest.param(1, marks=pytest.mark.long)])
def test_earlier_journals_continue_from_every_entry(recording: Path, half: int) -> None:
    content = lzma.decompress(recording.read_bytes())
    journals = msgspec.msgpack.decode(content, type=list[list[tuple[int, bytes]]])
    for seed, journal in list(enumerate(journals))[half::2]:
        for length in range(1, len(journal) + 1):
            server = make_server(seed, cut=0.01, close=0.01)
            server.restore(journal[:length])
            asyncio.run(finish(server))
            assert pb.OutputCommandMessage.FromString(server.output).HasField("failure")
        assert server.journal == journal


def test_bug_in_a_compensation_is_retried_although_nothing_awaits_it() -> None:
    async def book() -> None:
        async with Saga() as saga:
            saga.undo({}.pop, "custmer")
            await asyncio.Event().wait()

    async def fail() -> None:
        raise TerminalError(await act("sold out"))

    @make
    async def main() -> None:
        await asyncio.gather(book(), fail())

    with pytest.raises(AssertionError, match="KeyError: 'custmer'"):
        run(main)
