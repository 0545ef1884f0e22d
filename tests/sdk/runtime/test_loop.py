"""The durable event loop runs inside the real one, whatever that is doing at the time."""

import asyncio

from perdure.core.clock import SystemClock
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType, encode_frame
from perdure.sdk.protocol.output import ClosedOutput
from perdure.sdk.runtime.loop import DurableTask
from perdure.sdk.serving.attempts import create_attempt

_START = encode_frame(MessageType.START, pb.StartMessage(known_entries=1).SerializeToString())
_INPUT = encode_frame(MessageType.INPUT_COMMAND, b"")


def test_attempt_can_start_and_stop_inside_a_task():
    """From Python 3.14 on, the current task belongs to the thread and not to the loop."""
    events = []

    async def handler(_):
        try:
            events.append("started")
            await asyncio.sleep(60)
        finally:
            events.append("cleaned up")

    async def serve():
        task = asyncio.current_task()
        attempt = create_attempt(handler, 7, ClosedOutput(), SystemClock())
        attempt.feed(_START + _INPUT)
        attempt.stop()
        assert asyncio.current_task() is task

    asyncio.run(serve())
    assert events == ["started", "cleaned up"]


def _start(handler):
    attempt = create_attempt(handler, 7, ClosedOutput(), SystemClock())
    attempt.feed(_START + _INPUT)
    return attempt


async def _sleep(_):
    await asyncio.sleep(60)


def test_new_task_is_not_compared_with_those_of_other_attempts(monkeypatch):
    compared = []
    monkeypatch.setattr(
        DurableTask, "__eq__", lambda a, b: compared.append({id(a), id(b)}) or a is b
    )
    waiting = [_start(_sleep) for _ in range(100)]
    own = {id(task) for attempt in waiting for task in attempt.loop.tasks.values()}
    for attempt in waiting:
        attempt.stop()
    assert len(own) == len(waiting)
    assert not [pair for pair in compared if pair <= own]  # earlier tests may have left other tasks


def test_task_hashes_are_the_same_in_every_attempt():
    """They decide the order of sets, which the journals of earlier releases depend on."""
    hashes = []

    async def handler(_):
        tasks = [asyncio.current_task(), *(asyncio.create_task(_sleep(None)) for _ in range(3))]
        assert asyncio.all_tasks() == set(tasks)
        hashes.append([hash(task) for task in tasks])
        await asyncio.wait(tasks[1:])

    for _ in range(2):
        _start(handler).stop()
    assert hashes == [[1, 2, 3, 4]] * 2
