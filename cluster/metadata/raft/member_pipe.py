"""RPC between a node and its metadata member process, over standard input and output.

Each frame consists of a length (u32), a request number (u64) and the encoded request or response.
"""

import asyncio
import struct
from collections.abc import Awaitable, Callable
from typing import Protocol

from perdure.cluster.metadata.raft.client import MemberUnreachable
from perdure.cluster.metadata.raft.member_api import (
    MemberRequest,
    MemberResponse,
    decode_request,
    decode_response,
    encode,
)
from perdure.core.task_set import TaskSet

_HEAD = struct.Struct("<IQ")


class Output(Protocol):
    """The writing end of a pipe."""

    def write(self, data: bytes) -> None: ...


async def serve_node(
    requests: asyncio.StreamReader,
    responses: Output,
    respond: Callable[[MemberRequest], Awaitable[MemberResponse]],
) -> None:
    """Serves the node's requests concurrently until it closes the pipe."""

    async def serve(number: int, request: MemberRequest) -> None:
        _write(responses, number, encode(await respond(request)))

    tasks = TaskSet()
    try:
        while True:
            number, content = await _read(requests)
            tasks.start(serve(number, decode_request(content)))
    except asyncio.IncompleteReadError:
        return
    finally:
        tasks.cancel()


class MemberPipe:
    """The RPC client that a node uses to talk to its metadata member process."""

    def __init__(self) -> None:
        self._requests: Output | None = None
        self._waiting: dict[int, asyncio.Future[MemberResponse]] = {}
        self._number = 0

    async def connect(self, requests: Output, responses: asyncio.StreamReader) -> None:
        """Attaches to a member process and dispatches its responses until it exits."""
        self._requests = requests
        try:
            while True:
                number, content = await _read(responses)
                waiting = self._waiting.get(number)
                if waiting is not None and not waiting.done():
                    waiting.set_result(decode_response(content))
        except asyncio.IncompleteReadError:
            return
        finally:
            self._requests = None
            for waiting in self._waiting.values():
                if not waiting.done():
                    waiting.set_exception(ConnectionError("it has exited"))

    async def request(self, request: MemberRequest, timeout_s: float) -> MemberResponse:
        self._number += 1
        number = self._number
        response: asyncio.Future[MemberResponse] = asyncio.get_running_loop().create_future()
        self._waiting[number] = response
        try:
            if self._requests is None:
                raise ConnectionError("it isn't running")
            _write(self._requests, number, encode(request))
            async with asyncio.timeout(timeout_s):
                return await response
        except (OSError, RuntimeError) as error:  # uvloop raises RuntimeError on a closed pipe.
            reason = str(error) or "no response in time"
            raise MemberUnreachable(
                f"the metadata member of this node can't be reached ({reason}): see this node's log"
            ) from error
        finally:
            del self._waiting[number]


def _write(pipe: Output, number: int, content: bytes) -> None:
    pipe.write(_HEAD.pack(len(content), number) + content)


async def _read(pipe: asyncio.StreamReader) -> tuple[int, bytes]:
    length, number = _HEAD.unpack(await pipe.readexactly(_HEAD.size))
    return number, await pipe.readexactly(length)
