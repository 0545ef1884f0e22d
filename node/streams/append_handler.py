"""The built-in service ``perdure.Streams``: handlers of any SDK publish by an ordinary call.

The call is in the journal of its caller. So its messages are there once and in order, and only a
rerun that discards the call takes them back.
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


class AppendInput(msgspec.Struct, forbid_unknown_fields=True):
    """``stream``: None for the main stream of the caller. A name without an invocation's id stands
    for another stream of the caller, if it begins with a slash."""

    messages: list[msgspec.Raw]
    stream: str | None = None


class AppendHandler:
    """``find_caller`` returns the invocation that has made a call, or None.

    ``access`` is set when the node serves streams. Calls that come before are tried again.
    """

    def __init__(self, services: BuiltinServices) -> None:
        services.add(STREAMS_SERVICE, {"append": BuiltinHandler(function=self.append)})
        self.access: StreamAccess | None = None
        self.find_caller: Callable[[InvocationId], InvocationId | None] = lambda _: None

    async def append(self, call: Call) -> bytes:
        """Appends messages, once for each call."""
        try:
            given = msgspec.json.decode(call.input, type=AppendInput)
        except msgspec.DecodeError as error:
            message = f'expected {{"messages": […], "stream": "…"}}: {error}'
            raise TerminalError(BadRequest.http_status, message) from error
        if self.access is None:
            raise PerdureError("the node doesn't serve streams yet")
        name = self._name(call, given.stream)
        payload = b",".join(map(bytes, given.messages))
        producer = Producer(call.id, 0, 0)
        write = Write(name, JSON, payload, len(given.messages), producer, is_internal=True)
        response = await self.access.request(write)
        result = StreamResult(response.result)
        if result not in (StreamResult.DONE, StreamResult.DUPLICATE):
            reason = result.name.lower().replace("_", " ")
            raise TerminalError(409, f"the stream {name} takes no messages: {reason}")
        return b"null"

    def _name(self, call: Call, stream: str | None) -> str:
        """Returns the name of the stream that a call means."""
        if stream is not None and not stream.startswith("/"):
            if split_stream_name(stream) is not None:
                raise TerminalError(403, "an invocation writes only its own streams")
            return stream
        caller = self.find_caller(parse_invocation_id(call.id))
        if caller is None:
            message = "name a stream: no handler has made this call"
            raise TerminalError(NotFound.http_status, message)
        return f"{format_invocation_id(caller)}{stream or ''}"
