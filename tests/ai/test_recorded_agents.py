"""Agents continue from the journals of earlier releases."""

import asyncio
import lzma
from pathlib import Path

import msgspec
import pytest
from tests.ai.recorded_agents import HANDLERS
from tests.sdk.saga_program import finish
from tests.sdk.simulated_server import SimulatedServer

from perdure.proto import service_pb2 as pb


def _journals():
    for path in sorted(Path(__file__).parent.glob("agents-*.msgpack.xz")):
        content = lzma.decompress(path.read_bytes())
        journals = msgspec.msgpack.decode(content, type=dict[str, list[tuple[int, bytes]]])
        for framework, journal in journals.items():
            yield pytest.param(framework, journal, id=f"{path.name}-{framework}")


@pytest.mark.long
@pytest.mark.filterwarnings(r"ignore:\[EXPERIMENTAL\]")
@pytest.mark.parametrize(("framework", "journal"), list(_journals()))
def test_agent_continues_from_every_point(framework, journal):
    for length in range(1, len(journal) + 1):
        server = SimulatedServer(HANDLERS[framework].run, length, cut=0, close=0)
        server.restore(journal[:length])
        asyncio.run(finish(server))
        assert pb.OutputCommandMessage.FromString(server.output).value.content == b'"all done"'
