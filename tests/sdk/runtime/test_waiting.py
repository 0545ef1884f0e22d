"""What the server is told about a waiting invocation: enough to wake it in time, and no more."""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
from tests.sdk.simulated_server import LocalStep

from perdure import Service, awakeable, now, signal, step
from perdure.core.clock import SystemClock
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import FrameReader, MessageType, encode_frame
from perdure.sdk.protocol import commands, wire
from perdure.sdk.runtime.handler_attempt import HandlerAttempt, current
from perdure.sdk.serving.attempts import create_attempt

remote = Service("Remote", elsewhere=True)
_ANY, _ALL = pb.FIRST_COMPLETED, pb.ALL_SUCCEEDED_OR_FIRST_FAILED


@remote.handler
async def ask(question: int) -> int: ...


class Sent:
    """Collects the messages of an attempt."""

    def __init__(self) -> None:
        self.frames = list[tuple[int, bytes]]()
        self._reader = FrameReader(1 << 20)

    def write(self, data: bytes) -> None:
        self.frames += [(frame.type, frame.payload) for frame in self._reader.feed(data)]

    def close(self) -> None:
        """Nothing is left to do."""


def begin(main: Callable[[], Coroutine[Any, Any, None]], version: int = 7) -> tuple[Any, Sent]:
    sent = Sent()

    async def run(_: HandlerAttempt) -> bytes:
        await main()
        return b""

    attempt = create_attempt(run, version, sent, SystemClock())
    start = wire.data(1, bytes(24)) + wire.text(2, "inv_1") + wire.number(3, 1)
    attempt.feed(encode_frame(MessageType.START, start))
    attempt.feed(encode_frame(MessageType.INPUT_COMMAND, wire.value(14, b"")))
    return attempt, sent


def suspend(main: Callable[[], Coroutine[Any, Any, None]], version: int = 7) -> Any:
    """Runs a handler until it waits, and returns its suspension."""
    attempt, sent = begin(main, version)
    attempt.end_input()
    kind, payload = sent.frames[-1]
    assert kind == MessageType.SUSPENSION
    return pb.SuspensionMessage.FromString(payload)


def show(future: pb.Future) -> tuple[int, list[Any], list[Any]]:
    """Returns the kind, the results and the groups of a node. Every call has two ids."""
    signals = [*future.waiting_signals, *future.waiting_named_signals]
    results = [*future.waiting_completions, *signals]
    return future.combinator_type, results, [show(each) for each in future.nested_futures]


async def _gather() -> None:
    await asyncio.gather(ask(1), ask(2), signal("paid", int))


async def _nested() -> None:
    await asyncio.gather(asyncio.gather(ask(1), ask(2)), ask(3))


async def _with_timeout() -> None:
    async with asyncio.timeout(60):
        await asyncio.gather(ask(1), ask(2))


async def _shared() -> None:
    first = ask(1)

    async def look() -> None:
        await first

    looking = asyncio.create_task(look())
    await asyncio.gather(first, ask(2))
    await looking


async def _with_task() -> None:
    async def branch() -> None:
        await ask(1)

    await asyncio.gather(branch(), ask(2))


async def _race() -> None:
    await asyncio.wait([ask(1), ask(2)], return_when=asyncio.FIRST_COMPLETED)


def needed(*results: int) -> object:
    """Returns the group of results that are all needed, but each of which resumes the handler."""
    return pb.ALL_COMPLETED, [], [(pb.ALL_COMPLETED, [], [(_ANY, list(results), [])])]


async def _unclear() -> None:
    async def hold(lock: asyncio.Lock) -> None:
        async with lock:
            await ask(1)

    lock = asyncio.Lock()
    await asyncio.gather(hold(lock), hold(lock), awakeable(str))


async def _after_timeout() -> None:
    async with asyncio.timeout(60):
        await asyncio.sleep(0)
    await ask(1)


@pytest.mark.parametrize(
    ("main", "expected"),
    [
        (_gather, (_ANY, [1], [(_ALL, [2, 4, "paid"], [])])),
        (_nested, (_ANY, [1], [(_ALL, [6], [(_ALL, [2, 4], [])])])),
        (_with_timeout, (_ANY, [1, 1], [(_ALL, [3, 5], [])])),
        (_shared, (_ANY, [1], [needed(2, 4)])),
        (_with_task, (_ANY, [1], [needed(2, 4)])),
        (_race, (_ANY, [1, 2, 3, 4, 1], [])),
        (_unclear, (_ANY, [1, 1], [needed(2, 17)])),
        (_after_timeout, (_ANY, [3, 1], [])),
    ],
)
def test_suspension_is_a_tree(
    main: Callable[[], Coroutine[Any, Any, None]], expected: object
) -> None:
    """Signal 1 is the cancellation."""
    assert show(suspend(main).awaiting_on) == expected


@step
async def _export() -> None:
    """Is cancelled before it starts."""


def test_running_step_is_needed_like_a_call() -> None:
    async def branch() -> None:
        await ask(1)

    async def main() -> None:
        await asyncio.gather(branch(), _export())

    async def report() -> object:
        attempt, _ = begin(main)
        condition = pb.Future.FromString(attempt.find_condition().encode())
        attempt.on_connection_lost()
        return show(condition)

    assert asyncio.run(report()) == (_ANY, [1], [needed(1, 3)])


@pytest.mark.parametrize(
    "start_waiting",
    [lambda: signal("approved", bool), lambda: awakeable(bool), _export],
    ids=["signal", "awakeable", "step"],
)
def test_sleep_after_a_cancelled_wait_awaits_only_its_timer(
    start_waiting: Callable[[], Any],
) -> None:
    """Otherwise the server doesn't suspend it at once, and its status shows the earlier wait."""

    async def main() -> None:
        start_waiting().cancel()  # as a timeout does
        await asyncio.sleep(86_400)

    attempt, sent = begin(main)
    kind, payload = sent.frames[-1]
    assert kind == MessageType.AWAITING_ON
    awaited = pb.AwaitingOnMessage.FromString(payload).awaiting_on
    assert show(awaited) == (_ANY, [attempt.journal.last_completion, 1], [])
    attempt.on_connection_lost()


def test_long_sleep_is_announced_again_after_an_acknowledgement() -> None:
    """The server forgets an announcement when it sends something."""

    async def main() -> None:
        await asyncio.sleep(86_400 - now().second)

    attempt, sent = begin(main)
    sent.frames.clear()
    ack = pb.ProposeRunCompletionAckMessage(completion_id=1).SerializeToString()
    attempt.feed(encode_frame(MessageType.PROPOSE_RUN_COMPLETION_ACK, ack))
    assert [kind for kind, _ in sent.frames] == [MessageType.AWAITING_ON]
    attempt.on_connection_lost()


def test_cancelled_call_awaits_only_the_id_that_its_cancellation_needs() -> None:
    async def main() -> None:
        asyncio.ensure_future(ask(1)).cancel()
        await asyncio.sleep(86_400)

    assert show(suspend(main).awaiting_on) == (_ANY, [1, 3, 1], [])


@pytest.mark.parametrize("version", [5, 6])
def test_suspension_is_flat_in_older_protocols(version: int) -> None:
    found = suspend(_nested, version)
    assert sorted(found.waiting_completions) == [2, 4, 6]
    assert list(found.waiting_signals) == [1]
    assert not found.HasField("awaiting_on")


@pytest.mark.parametrize("version", [6, 7])
def test_long_wait_is_announced_once(version: int) -> None:
    attempt, sent = begin(_gather, version)
    before = len(sent.frames)
    attempt.note_waiting(100)
    attempt.note_waiting(200)
    new = sent.frames[before:]
    assert [kind for kind, _ in new] == [MessageType.AWAITING_ON] * (version == 7)
    for _, payload in new:
        found = pb.AwaitingOnMessage.FromString(payload)
        assert show(found.awaiting_on) == (_ANY, [1], [(_ALL, [2, 4, "paid"], [])])
        assert not found.executing_side_effects


async def _work() -> None:
    attempt = current()
    completion = attempt.journal.next_completion()
    attempt.journal.add(commands.run(completion, "work"))
    result = attempt.expect(completion, lambda found: found.content)
    attempt.steps.add(LocalStep(result, "work", bytes, []))
    await result


def test_server_isnt_told_that_it_has_to_record_a_result() -> None:
    attempt, sent = begin(_work)
    attempt.end_step(1, b"1")
    before = len(sent.frames)
    assert not attempt.note_waiting(100)
    assert len(sent.frames) == before


def test_lost_attempt_unwinds_everything() -> None:
    """Also what waits for a ``gather`` of calls."""
    ended = list[str]()

    async def main() -> None:
        async def branch() -> None:
            try:
                await asyncio.gather(ask(1), ask(2))
            finally:
                ended.append("branch")

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(branch())
        finally:
            ended.append("main")

    attempt, sent = begin(main)
    before = len(sent.frames)
    attempt.on_connection_lost()
    assert ended == ["branch", "main"]
    assert not attempt.loop.tasks
    assert len(sent.frames) == before
