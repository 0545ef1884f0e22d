"""Turns a function into a handler, and runs it against the simulated server."""

import asyncio
from collections.abc import Callable
from typing import Any

from tests.sdk.simulated_server import SimulatedServer

from perdure import Service, TerminalError
from perdure.proto import service_pb2 as pb
from perdure.sdk.api.handlers import Handler


class SoldOut(TerminalError, code=409):
    left: int


def run(
    target: Handler[..., Any], seed: int = 1, *, cancels: bool = False, **options: Any
) -> pb.OutputCommandMessage:
    """Runs a handler to its end. Steps run on the event loop of the test."""
    server = SimulatedServer(target.run, seed, **options)
    if cancels:
        server.cancel()
    return pb.OutputCommandMessage.FromString(asyncio.run(server.run_on_loop()))


def make(function: Callable[..., Any]) -> Handler[..., Any]:
    return Service(function.__name__, elsewhere=True).handler(function)
