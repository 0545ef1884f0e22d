"""The guarantees of ``Transport``, over all networks and on both event loops."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import aclosing

import pytest
from msgspec.structs import replace
from tests.cluster.transport.diagnostics import Blob, Count, Echo, Text
from tests.cluster.transport.fabric_harness import (
    RUNNERS,
    Check,
    FabricHarness,
    gather,
    is_up,
    peer,
    until,
)

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.transport.deferred_responses import DeferredResponses
from perdure.cluster.transport.interface import Respond
from perdure.cluster.transport.streaming import FABRIC_STREAM_CREDIT_BYTES
from perdure.core import limits
from perdure.core.errors import NotFound, OutcomeUnknown, PerdureError, ResponseLost, Unreachable

ONE, TWO = NodeId(1), NodeId(2)
Run = Callable[[Check], None]


@pytest.fixture(params=RUNNERS)
def on(request: pytest.FixtureRequest) -> Run:
    return RUNNERS[request.param]


def test_request_gets_its_response(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        assert await one.fabric.request(TWO, Echo("hello"), 5) == Text("hello")
        assert await two.fabric.request(ONE, Echo("and you"), 5) == Text("and you")
        assert two.received == [(peer(1), Echo("hello"))]
        assert one.sessions == [(peer(2), True)]

    on(check)


@pytest.mark.slow
def test_messages_arrive_once_and_in_order(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        texts = [str(number) for number in range(2_000)]
        for text in texts[:1_000]:
            assert one.fabric.send(TWO, Text(text))
        await one.fabric.request(TWO, Echo("between"), 5)
        for text in texts[1_000:]:
            assert one.fabric.send(TWO, Text(text))
        await until(lambda: len(two.texts) == 2_000)
        assert two.texts == texts
        assert two.received[1_000] == (peer(1), Echo("between"))
        # Messages of one loop turn share a frame, which makes many messages cheap.
        assert one.fabric.statistics().frames_sent < 50

    on(check)


@pytest.mark.slow
def test_messages_of_all_sizes_arrive_complete(on: Run) -> None:
    sizes = [0, 1, limits.FABRIC_CHUNK_BYTES_MAX - 20, limits.FABRIC_CHUNK_BYTES_MAX]
    sizes += [limits.FABRIC_CHUNK_BYTES_MAX + 1, 5_000_001]

    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        for size in sizes:
            assert one.fabric.send(TWO, Blob(bytes([size % 251]) * size))
        assert one.fabric.queued_bytes(TWO) > sum(sizes)
        await until(lambda: len(two.received) == len(sizes))
        for (_, blob), size in zip(two.received, sizes, strict=True):
            assert blob == Blob(bytes([size % 251]) * size)
        assert one.fabric.queued_bytes(TWO) == 0

    on(check)


def test_too_long_response_fails_only_its_request(on: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.start(peer(1)), harness.make(peer(2))
        two.fabric.serve(Count, lambda _, count, respond: respond(Blob(bytes(count.size))))
        two.peer_address = replace(two.peer_address, address=await two.fabric.listen())
        harness.connect(one, two)
        await until(lambda: is_up(one, two))
        monkeypatch.setattr(limits, "FABRIC_MESSAGE_BYTES_MAX", 1_000)
        with pytest.raises(ResponseLost, match="too long for a message"):
            await one.fabric.request(TWO, Count(1, 1_000), 5)
        assert await one.fabric.request(TWO, Count(1, 10), 5) == Blob(bytes(10))

    on(check)


def test_responses_may_be_late_and_in_any_order(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.start(peer(1)), harness.make(peer(2))
        pending: list[tuple[Count, Respond]] = []
        two.fabric.serve(Count, lambda _, count, respond: pending.append((count, respond)))
        two.peer_address = replace(two.peer_address, address=await two.fabric.listen())
        harness.connect(one, two)
        await until(lambda: is_up(one, two))
        requests = [
            asyncio.ensure_future(one.fabric.request(TWO, Count(number, 0), 10))
            for number in range(9)
        ]
        await until(lambda: len(pending) == 9)
        for count, respond in reversed(pending):
            respond(Blob(str(count.blobs).encode()))
            respond(Blob(b"again, which is ignored"))
        for number, request in enumerate(requests):
            assert await request == Blob(str(number).encode())
        assert one.fabric.statistics().requests_waiting == 0

    on(check)


def test_handler_can_send_messages_back_on_the_session(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        responders: list[Respond] = []

        def acknowledge(sender: Peer, message: Count, respond: Respond) -> None:
            responders.append(respond)
            respond(Text(f"got {message.blobs}"))

        two.fabric.serve(Count, acknowledge)
        one.fabric.send(TWO, Count(7, 0))
        await until(lambda: one.texts == ["got 7"])
        responders[0](Text("and stored"))
        await until(lambda: one.texts == ["got 7", "and stored"])
        assert one.received[0][0] == peer(2)

    on(check)


def test_errors_are_sent_as_responses(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()

        def refuse(sender: Peer, message: Count, respond: Respond) -> None:
            if message.size:
                respond(NotFound("later"))
            else:
                raise NotFound("at once")

        two.fabric.serve(Count, refuse)
        for size, reason in ((0, "at once"), (1, "later")):
            with pytest.raises(NotFound, match=reason):
                await one.fabric.request(TWO, Count(1, size), 5)
        assert await one.fabric.request(TWO, Echo("still there"), 5) == Text("still there")

    on(check)


def test_handler_bug_fails_only_its_request(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()

        def fail(sender: Peer, message: Count, respond: Respond) -> None:
            raise ZeroDivisionError

        two.fabric.serve(Count, fail)
        with pytest.raises(ResponseLost):
            await one.fabric.request(TWO, Count(1, 1), 5)
        assert await one.fabric.request(TWO, Echo("still there"), 5) == Text("still there")

    on(check)


def test_bug_in_a_deferred_reply_fails_only_its_request(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        replies = DeferredResponses()

        async def fail() -> Blob:
            raise ZeroDivisionError

        two.fabric.serve(Count, lambda _, count, respond: replies.start(fail(), respond))
        with pytest.raises(ResponseLost, match="internal error"):
            await one.fabric.request(TWO, Count(1, 1), 5)
        assert await one.fabric.request(TWO, Echo("still there"), 5) == Text("still there")

    on(check)


def test_request_without_a_handler_fails(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, _ = await harness.pair()
        with pytest.raises(Unreachable, match="not served"):
            await one.fabric.request(TWO, Count(1, 1), 5)
        with pytest.raises(Unreachable, match="not served"):
            async for _ in one.fabric.stream(TWO, Count(1, 1)):
                pass

    on(check)


def test_sending_without_a_session_fails(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one = await harness.start(peer(1))
        assert not one.fabric.send(TWO, Text("lost"))
        with pytest.raises(Unreachable):
            await one.fabric.request(TWO, Echo("lost"), 5)
        with pytest.raises(Unreachable):
            async for _ in one.fabric.stream(TWO, Count(1, 1)):
                pass
        assert one.fabric.session(TWO) is None

    on(check)


def test_response_timeout_is_an_unknown_outcome(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        responders: list[Respond] = []
        two.fabric.serve(Count, lambda _, count, respond: responders.append(respond))
        with pytest.raises(OutcomeUnknown, match="within"):
            await one.fabric.request(TWO, Count(1, 1), 0.2)
        responders[0](Blob(b"too late"))
        assert await one.fabric.request(TWO, Echo("next"), 5) == Text("next")
        assert one.fabric.statistics().requests_waiting == 0

    on(check)


def test_cancelled_request_leaves_nothing_pending(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        received: list[Respond] = []
        two.fabric.serve(Count, lambda _, count, respond: received.append(respond))
        pending = asyncio.ensure_future(one.fabric.request(TWO, Count(1, 1), 5))
        await until(lambda: received)
        pending.cancel()
        assert isinstance((await gather(pending))[0], asyncio.CancelledError)
        assert one.fabric.statistics().requests_waiting == 0
        assert await one.fabric.request(TWO, Echo("next"), 5) == Text("next")

    on(check)


def test_restarted_node_gets_a_new_session(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        responders: list[Respond] = []
        two.fabric.serve(Count, lambda _, count, respond: responders.append(respond))
        pending = asyncio.ensure_future(one.fabric.request(TWO, Count(1, 1), 60))
        await until(lambda: responders)
        await two.fabric.aclose()
        assert isinstance((await gather(pending))[0], ResponseLost)
        assert one.sessions == [(peer(2), True), (peer(2), False)]
        assert not one.fabric.send(TWO, Text("into the void"))

        again = await harness.start(peer(2, generation=2))
        harness.connect(one, again)
        await until(lambda: is_up(one, again) and is_up(again, one))
        assert one.sessions[2:] == [(peer(2, generation=2), True)]
        assert await one.fabric.request(TWO, Echo("welcome back"), 5) == Text("welcome back")
        assert again.texts == []
        assert one.fabric.statistics().sessions_opened == 2

    on(check)


@pytest.mark.slow
def test_removed_member_loses_its_sessions(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        one.fabric.set_directory({ONE: one.peer_address})
        await until(lambda: (peer(2), False) in one.sessions and (peer(1), False) in two.sessions)
        await until(lambda: (1, "FAB0005") in two.refusals)
        with pytest.raises(Unreachable):
            await two.fabric.request(ONE, Echo("let me in"), 5)
        assert one.fabric.statistics().sessions_in == 0
        assert one.fabric.statistics().rejected_in > 0

        harness.connect(one, two)
        await until(lambda: is_up(one, two) and is_up(two, one))

    on(check)


async def _count(sender: Peer, request: Count) -> AsyncGenerator[Blob, None]:
    for number in range(request.blobs):
        yield Blob(number.to_bytes(4) + bytes(request.size))


@pytest.mark.slow
def test_streams_deliver_all_messages_in_order(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        two.fabric.serve_stream(Count, _count)
        for blobs, size in ((0, 0), (1, 3_000_000), (5_000, 10), (60, 100_000)):
            found = [blob.data async for blob in one.fabric.stream(TWO, Count(blobs, size))]
            assert [int.from_bytes(data[:4]) for data in found] == list(range(blobs))
            assert all(len(data) == size + 4 for data in found)
        assert one.fabric.statistics().streams == 0
        await until(lambda: two.fabric.statistics().streams == 0)

    on(check)


@pytest.mark.slow
def test_streams_have_backpressure(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        made, ended = list[int](), list[str]()

        async def endless(sender: Peer, request: Count) -> AsyncGenerator[Blob, None]:
            try:
                while True:
                    made.append(len(made))
                    yield Blob(bytes(request.size))
            finally:
                ended.append("closed")

        two.fabric.serve_stream(Count, endless)
        async with aclosing(one.fabric.stream(TWO, Count(0, 10_000))) as blobs:
            await anext(blobs)
            # A stream that isn't read must not delay requests.
            assert await one.fabric.request(TWO, Echo("beside it"), 5) == Text("beside it")
            credit = FABRIC_STREAM_CREDIT_BYTES // 10_000
            await until(lambda: len(made) > credit // 2)
            assert len(made) <= credit + 2
            for _ in range(300):
                await anext(blobs)
            assert len(made) <= 300 + credit + 2
        await until(lambda: ended)
        await until(lambda: two.fabric.statistics().streams == 0)

    on(check)


def test_interrupted_stream_raises(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()

        async def waits(sender: Peer, request: Count) -> AsyncGenerator[Blob, None]:
            yield Blob(b"first")
            await asyncio.get_running_loop().create_future()

        two.fabric.serve_stream(Count, waits)
        found = list[Blob]()

        async def take() -> None:
            async for blob in one.fabric.stream(TWO, Count(1, 1)):
                found.append(blob)

        taking = asyncio.ensure_future(take())
        await until(lambda: found)
        await two.fabric.aclose()
        assert isinstance((await gather(taking))[0], Unreachable)

    on(check)


def test_stream_raises_the_error_of_its_handler(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()

        async def fails(sender: Peer, request: Count) -> AsyncGenerator[Blob, None]:
            yield Blob(b"first")
            if request.size:
                raise ZeroDivisionError
            raise NotFound("the rest")

        two.fabric.serve_stream(Count, fails)
        for size, kind in ((0, NotFound), (1, Unreachable)):
            found = list[Blob]()
            with pytest.raises(kind):
                async for blob in one.fabric.stream(TWO, Count(1, size)):
                    found.append(blob)
            assert found == [Blob(b"first")]

    on(check)


def test_closed_port_of_a_member_is_reported(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        assert one.closed_ports == []
        await two.fabric.aclose()
        await until(lambda: one.closed_ports)
        assert set(one.closed_ports) == {TWO}

    on(check)


def test_closing_fails_pending_requests(on: Run) -> None:
    async def check(harness: FabricHarness) -> None:
        one, two = await harness.pair()
        received: list[Respond] = []
        two.fabric.serve(Count, lambda _, count, respond: received.append(respond))
        pending = asyncio.ensure_future(one.fabric.request(TWO, Count(1, 1), 60))
        await until(lambda: received)
        await one.fabric.aclose()
        outcome = (await gather(pending))[0]
        assert isinstance(outcome, ResponseLost)
        await one.fabric.aclose()
        with pytest.raises(PerdureError):
            await one.fabric.request(TWO, Echo("after"), 1)

    on(check)
