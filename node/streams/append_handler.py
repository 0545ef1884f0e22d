"""The built-in ``perdure.Streams`` service, which appends messages to a stream.

With this service, a handler in any SDK can write to a stream by making an ordinary call. The call
is recorded in the handler's journal, so the messages are appended exactly once and in order. They
are retracted only if a rerun discards the call.
"""

from collections.abc import Callable

import msgspec

from perdure.core.errors import BadRequest, NotFound, PerdureError
from perdure.core.ids import InvocationId, format_invocation_id, parse_invocation_id
from perdure.engine.commands.stream_commands import Producer, StreamResult
from perdure.engine.tables.streams import JSON, STREAMS_SERVICE, split_stream_name
from perdure.node.builtin.call import Call, TerminalError
from perdure.node.builtin.services import BuiltinHandler, BuiltinServices
from perdure.node.streams.requests import Write
from perdure.node.streams.stream_access import StreamAccess
from perdure.proto.raw_json import RawValues, read_raw


class AppendInput(msgspec.Struct, forbid_unknown_fields=True):
    """The input of ``perdure.Streams/append``."""

    messages: list[msgspec.Raw]
    # None selects the caller's main stream, and ``/name`` selects another of the caller's streams.
    stream: str | None = None


class AppendHandler:
    """Implements ``perdure.Streams/append``."""

    def __init__(self, services: BuiltinServices) -> None:
        services.add(STREAMS_SERVICE, {"append": BuiltinHandler(function=self.append)})
        # Set once the node serves streams. Calls that arrive earlier fail and are retried.
        self.access: StreamAccess | None = None
        # Returns the invocation that made the given call, if any.
        self.find_caller: Callable[[InvocationId], InvocationId | None] = lambda _: None

    async def append(self, call: Call) -> bytes:
        """Appends the call's messages to a stream.

        Writes are deduplicated by call ID, so a retry doesn't append the messages again.
        """
        try:
            stream, messages = _read_input(call.input)
        except msgspec.DecodeError as error:
            message = f'expected {{"messages": […], "stream": "…"}}: {error}'
            raise TerminalError(BadRequest.http_status, message) from error
        if self.access is None:
            raise PerdureError("the node doesn't serve streams yet")
        name = self._name(call, stream)
        payload = b",".join(map(bytes, messages))
        producer = Producer(call.id, 0, 0)
        write = Write(name, JSON, payload, len(messages), producer, is_internal=True)
        response = await self.access.request(write)
        result = StreamResult(response.result)
        if result not in (StreamResult.DONE, StreamResult.DUPLICATE):
            reason = result.name.lower().replace("_", " ")
            raise TerminalError(409, f"can't append to the stream {name}: {reason}")
        return b"null"

    def _name(self, call: Call, stream: str | None) -> str:
        """Returns the full name of the stream to append to.

        None selects the calling invocation's main stream, and ``/name`` selects one of its other
        streams. Any other value must name a stream that belongs to no invocation.
        """
        if stream is not None and not stream.startswith("/"):
            if split_stream_name(stream) is not None:
                raise TerminalError(403, "an invocation can write only to its own streams")
            return stream
        caller = self.find_caller(parse_invocation_id(call.id))
        if caller is None:
            message = "specify a stream name, because this call didn't come from a handler"
            raise TerminalError(NotFound.http_status, message)
        return f"{format_invocation_id(caller)}{stream or ''}"


def _read_input(content: bytes) -> tuple[str | None, RawValues]:
    """Returns the stream and the messages of an ``AppendInput``."""
    stream = None

    def decode(text: bytes) -> list[msgspec.Raw]:
        nonlocal stream
        try:
            given = msgspec.json.decode(text, type=AppendInput)
        except UnicodeDecodeError as error:
            raise msgspec.DecodeError("the name of the stream isn't valid Unicode") from error
        stream = given.stream
        return given.messages

    messages = read_raw(decode, content)
    return stream, messages
