"""Which requests an endpoint answers, also below the path of a mount."""

import asyncio
import re
from functools import partial

import pytest
from pydantic import BaseModel
from tests.sdk.attempt_connections import SlowServer
from tests.support.polling import until

from perdure import App, Service, awakeable, step
from perdure.proto.frames import MessageType, encode_frame
from perdure.sdk.protocol import wire
from perdure.sdk.serving.connecting import Connector, Program
from perdure.sdk.serving.endpoint import INVOCATION_TYPE, Endpoint
from perdure.sdk.serving.identity import RequestVerifier
from perdure.web.buffered_response import WholeResponse, fetch
from perdure.web.codec_interface import Headers
from perdure.web.in_process import InProcessServer

_KEY = "publickeyv1_FVen3X669xLzsi6N2V91DoiyzHzg1uAgqiT8jZ9nS96Z"


def _get(app: App, path: str) -> WholeResponse:
    async def ask() -> WholeResponse:
        server = InProcessServer(Endpoint(app))
        response = await fetch(partial(server.open, "GET", path, []), b"")
        assert isinstance(response, WholeResponse)
        return response

    return asyncio.run(ask())


def _ask(app: App, path: str) -> int:
    return _get(app, path).status


@pytest.mark.parametrize("mount", ["", "/durable"])
def test_only_health_needs_no_signature(mount: str) -> None:
    patients = Service("Patients", elsewhere=True)

    @patients.handler
    async def health() -> None: ...

    signed, plain = App(patients, identity_keys=[_KEY]), App(patients)
    paths = ("/health", "/discover", "/invoke/Patients/health", "/other")
    assert [_ask(signed, mount + path) for path in paths] == [200, 401, 401, 401]
    assert [_ask(plain, mount + path) for path in paths] == [200, 200, 415, 404]


class Untold(BaseModel):
    @classmethod
    def __get_pydantic_json_schema__(cls, *_: object) -> dict[str, object]:
        raise LookupError("no schema")


def test_type_that_cannot_be_described_is_named() -> None:
    odd = Service("Odd", elsewhere=True)

    @odd.handler
    async def work(given: Untold) -> None: ...

    response = _get(App(odd), "/discover")
    assert response.status == 500
    assert re.search(rb"LookupError: no schema \(test_endpoint.py:\d+", response.body)
    with pytest.raises(LookupError):  # and not later, when nobody looks at its tasks
        program = Program(name="odd", version="1")
        Connector(App(odd), Endpoint(App(odd)), program, "http://127.0.0.1:0", print)


@pytest.mark.slow
def test_wait_after_a_recorded_step_is_announced() -> None:
    """While the server records the result, nothing is announced, and the endpoint looks away."""
    waiting = Service("Waiting", elsewhere=True)

    @step
    async def work() -> None: ...

    @waiting.handler
    async def main() -> None:
        await asyncio.gather(work(), awakeable(str))

    async def run() -> None:
        endpoint, listener = Endpoint(App(waiting)), SlowServer()
        headers: Headers = [(b"content-type", INVOCATION_TYPE.format(7).encode())]
        server = InProcessServer(endpoint, endpoint.on_head)
        stream = server.open("POST", "/invoke/Waiting/main", headers, listener)
        start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, 1)
        stream.write(encode_frame(MessageType.START, start) + encode_frame(0x400, b""))
        await until(lambda: MessageType.PROPOSE_RUN_COMPLETION in listener.kinds)
        await until(lambda: not endpoint._watched)
        assert MessageType.AWAITING_ON not in listener.kinds
        acknowledged = encode_frame(MessageType.PROPOSE_RUN_COMPLETION_ACK, wire.number(1, 1))
        stream.write(acknowledged)
        await until(lambda: MessageType.AWAITING_ON in listener.kinds)
        stream.reset()

    asyncio.run(run())


def test_identity_key_that_is_too_long_is_rejected():
    with pytest.raises(ValueError, match="too long"):
        RequestVerifier([_KEY + "abc"])
