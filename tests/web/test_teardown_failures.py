"""Every stream gets its last event, even if a codec, a listener or the connection itself fails."""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from itertools import count
from types import CodeType
from typing import Any

import pytest
from tests.support.injected_failures import FailurePoint, InjectedFailure
from tests.support.polling import until
from tests.web.codec_pair import CODECS
from tests.web.loopback import Echo, Listener, http_client, origin_at, run, send_request, serving

from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.web.client_connection import ClientConnection
from perdure.web.client_limits import ClientLimits
from perdure.web.codec_interface import ServerCodec
from perdure.web.codec_selection import make_client_codec, make_server_codec
from perdure.web.request_stream import RequestStream, StreamFailure

over_codecs = pytest.mark.parametrize("codec", CODECS)
STREAMS = (1, 3, 5)


class Wire:
    """A transport that leads to a server codec. It doesn't close when its protocol raises."""

    def __init__(self, codec: str) -> None:
        self.server = make_server_codec(codec, "HTTP/2.0")
        self.server.start()
        self._is_closing = False
        self.connection = ClientConnection(
            make_client_codec(codec, "HTTP/2.0", False),
            SystemEntropy(),
            ClientLimits(),
            SystemClock(),
            lambda _: None,
            lambda _: None,
        )
        self.connection.connection_made(self)

    def open(self, listener: Listener) -> Listener:
        listener.stream = RequestStream((b"POST", b"/", []), listener)
        self.connection.open(listener.stream, b"service")
        return listener

    def write(self, data: bytes) -> None:
        asyncio.get_running_loop().call_soon(self.server.receive, data)

    def abort(self) -> None:
        if not self._is_closing:
            self._is_closing = True
            asyncio.get_running_loop().call_soon(self.connection.connection_lost, None)

    close = abort

    def is_closing(self) -> bool:
        return self._is_closing

    def get_extra_info(self, name: str) -> None:
        return None


class EndingListener(Listener):
    """Ends its request as soon as the response starts, as an attempt does after an error."""

    def on_response(self, status: int, headers: Any) -> None:
        self.stream.end()


class FailingListener(Listener):
    def on_failed(self, failure: StreamFailure) -> None:
        super().on_failed(failure)
        raise InjectedFailure


def respond(server: ServerCodec) -> bytes:
    for stream in STREAMS:
        server.respond(stream, 404, [], b"not found")
    return server.output()


def abort(server: ServerCodec) -> bytes:
    for stream in STREAMS:
        server.abort_response(stream)
    return server.output()


def go_away(code: int) -> Callable[[ServerCodec], bytes]:
    frame = b"\x00\x00\x08\x07" + bytes(5) + code.to_bytes(4) + code.to_bytes(4)
    return lambda server: server.output() + frame


ENDINGS = {
    "responses": respond,
    "resets": abort,
    "refusal": go_away(0),
    "error": go_away(1),
    "garbage": lambda server: server.output() + b"\x00\x00\x01\x06" + bytes(6),
}


def is_candidate(code: CodeType) -> bool:
    is_entry = code.co_name == "data_received"
    return "/web/" in code.co_filename.replace("/tests/web/", "") and not is_entry


async def settle() -> None:
    for _ in range(3):
        await asyncio.sleep(0)


def collect_errors() -> list[dict[str, Any]]:
    errors: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
    return errors


@over_codecs
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.slow
def test_streams_end_after_a_failure_at_any_point(codec: str, ending: str) -> None:
    async def work() -> None:
        errors = collect_errors()
        for index in count():
            point, wire = FailurePoint(index, is_candidate), Wire(codec)
            listeners = [wire.open(EndingListener()) for _ in STREAMS]
            await settle()
            data = ENDINGS[ending](wire.server)
            with point.armed():
                wire.connection.data_received(data)
            await settle()
            assert all(each.done.is_set() for each in listeners), point.function
            assert all("transport" in error for error in errors), "this would stop a node"
            wire.abort()
            if not point.function:
                break
        assert index > 10

    run(work)


@over_codecs
@pytest.mark.parametrize("method", ["open", "send", "end", "reset"])
def test_failing_codec_fails_the_connection_instead_of_the_caller(codec: str, method: str) -> None:
    async def work() -> None:
        errors, wire = collect_errors(), Wire(codec)
        other = wire.open(Listener())
        point = FailurePoint(0, lambda code: code.co_qualname.endswith(names))
        with point.armed():
            stream = wire.open(Listener()).stream
            stream.write(b"body")
            stream.end()
            stream.reset()
            has_returned.set()
        await other.done.wait()
        assert other.failure is not None
        assert [type(error["exception"]) for error in errors] == [InjectedFailure]

    names, has_returned = (f"Client.{method}", f"_Http2.{method}"), asyncio.Event()
    run(work)
    assert has_returned.is_set()


@over_codecs
def test_request_on_a_closed_connection_is_refused(codec: str) -> None:
    async def work() -> None:
        wire = Wire(codec)
        wire.connection.close()
        await settle()
        listener = wire.open(Listener())
        await settle()
        assert listener.failure is not None
        assert listener.failure.kind == "refused"

    run(work)


def test_failing_listener_does_not_leave_queued_requests_waiting() -> None:
    async def work() -> None:
        async with serving(Echo()) as (_, port), http_client() as client:
            send_request(client, origin_at(port), listener=FailingListener())
            other = send_request(client, origin_at(port))
            with suppress(InjectedFailure):
                client.close()
            assert other.failure is not None

    run(work)


def test_failing_listener_does_not_leave_open_requests_waiting() -> None:
    async def work() -> None:
        errors, wire = collect_errors(), Wire("zttp")
        wire.open(FailingListener())
        other = wire.open(Listener())
        wire.abort()
        await settle()
        assert other.failure is not None
        assert [type(error["exception"]) for error in errors] == [InjectedFailure]

    run(work)


def test_failing_application_does_not_hide_a_disconnect_from_other_exchanges() -> None:
    def fail() -> None:
        raise InjectedFailure

    async def work() -> None:
        errors, app = collect_errors(), Echo(is_deferred=True)
        async with serving(app) as (server, port), http_client() as client:
            for _ in range(2):
                send_request(client, origin_at(port))
            await until(lambda: len(app.exchanges) == 2)
            app.exchanges[0].on_disconnect = fail
            client.close()
            await until(lambda: bool(errors))
            assert app.disconnected == app.exchanges[1:]
            assert not server.connections

    run(work)
