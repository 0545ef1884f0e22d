"""Handlers and steps wait while there is too much at once. Nothing fails."""

import asyncio

import pytest
from tests.sdk.attempt_connections import SlowServer
from tests.sdk.handler_runs import make, run

from perdure import App, Service, step
from perdure.core.limits import HANDLER_UNSENT_BYTES_HIGH
from perdure.proto.frames import MessageType, encode_frame
from perdure.sdk.protocol import wire
from perdure.sdk.runtime import step_table
from perdure.sdk.serving.endpoint import INVOCATION_TYPE, Endpoint
from perdure.web.codec_interface import Headers
from perdure.web.in_process import InProcessServer

_COUNT, _BYTES = 50, 100_000


@pytest.mark.parametrize("cut", [0, 0.1])
def test_steps_above_the_limit_wait_for_their_turn(
    monkeypatch: pytest.MonkeyPatch, cut: float
) -> None:
    monkeypatch.setattr(step_table, "STEPS_AT_ONCE_MAX", 3)
    running, most, begun = set[int](), 0, list[int]()

    @step
    async def work(number: int) -> int:
        nonlocal most
        running.add(number)
        begun.append(number)
        most = max(most, len(running))
        for _ in range(number % 4):
            await asyncio.sleep(0)
        running.remove(number)
        return number

    @make
    async def main() -> int:
        return sum(await asyncio.gather(*map(work, range(20))))

    assert run(main, cut=cut, close=cut).value.content == b"190"
    assert most == 3
    assert begun == sorted(begun) if cut == 0 else set(begun) == set(range(20))


def test_handler_goes_on_when_the_server_has_taken_what_it_sent() -> None:
    log = Service("Log", elsewhere=True)

    @log.handler
    async def write(text: str) -> None: ...

    @log.handler
    async def main() -> None:
        for _ in range(_COUNT):
            write.send("x" * _BYTES)
            await asyncio.sleep(0)

    async def work() -> None:
        endpoint, listener = Endpoint(App(log)), SlowServer()
        headers: Headers = [(b"content-type", INVOCATION_TYPE.format(7).encode())]
        stream = InProcessServer(endpoint, endpoint.on_head).open(
            "POST", "/invoke/Log/main", headers, listener
        )
        start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, 1)
        stream.write(encode_frame(MessageType.START, start) + encode_frame(0x400, b""))
        pauses = 0
        while MessageType.END not in listener.kinds:
            for _ in range(100):  # turns of the event loop: more than it needs
                await asyncio.sleep(0)
            assert 0 < listener.unread < HANDLER_UNSENT_BYTES_HIGH + 2 * _BYTES
            pauses += 1
            stream.consumed(listener.unread)
            listener.unread = 0
        assert listener.kinds.count(MessageType.ONE_WAY_CALL_COMMAND) == _COUNT
        assert pauses > _COUNT // 4

    asyncio.run(work())
