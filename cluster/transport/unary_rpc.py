"""Serves single gRPC calls: the methods of the services in proto/cluster, except ``Node``.

Any gRPC client can make them. They get the same answers as messages that a process sends in a
session without being a member.
"""

import asyncio
from collections.abc import Iterator
from functools import cache, partial

from google.protobuf.descriptor import FileDescriptor

from perdure.cluster.protocol.message_codec import (
    BadFrame,
    BadMessage,
    Message,
    catalogue,
    decode_alone,
    encode_alone,
)
from perdure.cluster.transport import legacy_protocol, tunnels
from perdure.cluster.transport.authentication import names_in_certificate
from perdure.cluster.transport.grpc_framing import (
    DEADLINE_EXCEEDED,
    INVALID_ARGUMENT,
    OK,
    RESPONSE_HEADERS,
    UNIMPLEMENTED,
    MessageReader,
    failure_trailers,
    frame,
    parse_timeout,
    trailers,
)
from perdure.cluster.transport.network import Listener
from perdure.core import limits
from perdure.core.errors import PerdureError
from perdure.proto.cluster import session_pb2
from perdure.web.codec_interface import Headers
from perdure.web.exchange import Exchange

_NOT_FOUND = 404


class SingleCalls:
    """The HTTP application of the cluster port, which also opens pipes.

    ``listener`` answers the requests.
    """

    body_bytes_max = limits.FABRIC_FRAME_BYTES_MAX

    def __init__(self, listener: Listener) -> None:
        self._listener = listener

    def on_exchange(self, exchange: Exchange) -> None:
        """Answers a complete call."""
        if exchange.target.startswith(tunnels.PATH):
            self._open_pipe(exchange)
            return
        if exchange.target == legacy_protocol.METHOD:
            self._listener.reject(exchange.remote, legacy_protocol.upgrade_error())
        kind = catalogue().get(_numbers().get(exchange.target, 0))
        if kind is None:
            _end(exchange, trailers(UNIMPLEMENTED, f"{exchange.target} is not served here"))
            return
        try:
            (content,) = MessageReader().feed(exchange.body)
            request = decode_alone(kind, content)
        except (BadFrame, ValueError) as failure:
            request = BadMessage(str(failure))
        if isinstance(request, BadMessage):
            _end(exchange, trailers(INVALID_ARGUMENT, str(request)))
            return
        seconds = parse_timeout(exchange.header(b"grpc-timeout") or b"")
        if seconds is not None:
            late = trailers(DEADLINE_EXCEEDED, "the deadline of the call is over")
            asyncio.get_running_loop().call_later(seconds, _end, exchange, late)
        names = names_in_certificate(exchange.get_extra_info("ssl_object"))
        self._listener.answer(request, names, partial(_respond, exchange))

    def _open_pipe(self, exchange: Exchange) -> None:
        """Gives the connection to what has expected it."""
        take = self._listener.redeem(exchange.target.removeprefix(tunnels.PATH))
        if take is None:
            exchange.reject(_NOT_FOUND, "the ticket of the pipe isn't valid")
            return
        headers = [(b"connection", b"Upgrade"), (b"upgrade", tunnels.PROTOCOL)]
        if (transport := exchange.upgrade(headers)) is not None:
            take(transport)

    def on_oversize(self, exchange: Exchange, is_declared: bool) -> None:
        """Refuses a call with a message above the limit."""
        reason = f"a request may have {self.body_bytes_max} bytes"
        _end(exchange, trailers(INVALID_ARGUMENT, reason))


def _respond(exchange: Exchange, response: Message | PerdureError) -> None:
    if isinstance(response, PerdureError):
        _end(exchange, failure_trailers(response))
    else:
        exchange.begin(200, RESPONSE_HEADERS)
        exchange.write(frame(encode_alone(response)))
        exchange.end(trailers(OK))


def _end(exchange: Exchange, status: Headers) -> None:
    """Ends a call without a response; has no effect if it was answered."""
    exchange.begin(200, RESPONSE_HEADERS)
    exchange.end(status)


@cache
def _numbers() -> dict[str, int]:
    """Returns the number of each method's request, by the method's path."""
    fields = session_pb2.Envelope.DESCRIPTOR.fields
    numbers = {field.message_type.full_name: field.number for field in fields if field.message_type}
    return {
        f"/{service.full_name}/{method.name}": numbers[method.input_type.full_name]
        for file in _files(session_pb2.DESCRIPTOR)
        for service in file.services_by_name.values()
        for method in service.methods
        if method.input_type.full_name in numbers
    }


def _files(file: FileDescriptor) -> Iterator[FileDescriptor]:
    yield file
    yield from file.dependencies
