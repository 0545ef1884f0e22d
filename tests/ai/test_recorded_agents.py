"""Agents of pydantic-ai and ADK continue from the journals of an earlier release."""

import asyncio
import lzma
from pathlib import Path

import msgspec
import pytest
from tests.ai.recorded_agents import HANDLERS
from tests.sdk.saga_program import finish
from tests.sdk.simulated_server import SimulatedServer

from perdure.proto import service_pb2 as pb


@pytest.mark.filterwarnings(r"ignore:\[EXPERIMENTAL\]")
@pytest.mark.parametrize("framework", HANDLERS)
def test_agent_continues_from_every_point(framework):
    recorded = lzma.decompress(Path(__file__).with_name("agents-0.8.0.msgpack.xz").read_bytes())
    journal = msgspec.msgpack.decode(recorded, type=dict[str, list[tuple[int, bytes]]])[framework]
    for length in range(1, len(journal) + 1):
        server = SimulatedServer(HANDLERS[framework].run, length, cut=0, close=0)
        server.restore(journal[:length])
        asyncio.run(finish(server))
        assert pb.OutputCommandMessage.FromString(server.output).value.content == b'"all done"'
