"""Long replays yield to other work, and long journals keep their attempts for longer."""

import asyncio

import pytest
from tests.sdk.handler_runs import make
from tests.sdk.runtime.raw_attempts import INPUT, TICK, Frames
from tests.support.polling import until

from perdure import signal, sync
from perdure.core.clock import SystemClock
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType as T
from perdure.proto.frames import encode_frame
from perdure.sdk.protocol import wire
from perdure.sdk.runtime import pacing
from perdure.sdk.runtime.handler_attempt import THREAD_WAIT_MS, HandlerAttempt
from perdure.sdk.runtime.trials import run_trial
from perdure.sdk.serving.attempts import create_attempt

CANCEL = encode_frame(T.SIGNAL_NOTIFICATION, wire.number(2, 1) + wire.data(4, b""))


def start(main, journal, clock):
    sent = Frames()
    attempt = create_attempt(main, 7, sent, clock)
    attempt.pacing = pacing.Pacing(clock)
    message = pb.StartMessage(known_entries=len(journal)).SerializeToString()
    attempt.feed(b"".join(encode_frame(*entry) for entry in [(T.START, message), *journal]))
    return attempt, sent


class Ticks(SystemClock):
    """A handler that counts signals, and a clock on which three of them use up a slice."""

    count = exits = 0

    def monotonic(self):
        return self.count * 0.4 * pacing.REPLAY_SLICE_MS / 1000

    def make_main(self):
        @make
        async def listen() -> None:
            try:
                while await signal("tick", int):
                    self.count += 1
            finally:
                self.exits += 1

        return listen.run

    async def sample(self):
        """Returns the counts that another task sees."""
        counts = set()
        for _ in range(10):
            counts.add(self.count)
            await asyncio.sleep(0)
        return counts - {0}


@pytest.mark.parametrize("is_trial", [False, True])
def test_other_tasks_run_during_a_replay(is_trial):
    ticks = Ticks()

    async def try_out(attempt):
        await run_trial(attempt, main)
        return b""

    async def scenario():
        attempt, _ = start(try_out if is_trial else main, [INPUT, *[TICK] * 10], ticks)
        assert attempt.note_waiting(100), "the endpoint must keep watching the attempt"
        assert await ticks.sample() == {3, 6, 9, 10}
        attempt.on_connection_lost()

    main = ticks.make_main()
    asyncio.run(scenario())


@pytest.mark.parametrize(
    ("event", "count", "messages"),
    [
        (lambda attempt: attempt.feed(encode_frame(*TICK) + CANCEL), 11, [T.OUTPUT_COMMAND, T.END]),
        (HandlerAttempt.drain, 10, [T.SUSPENSION]),
        (HandlerAttempt.stop, 3, [T.ERROR]),
        (HandlerAttempt.on_connection_lost, 3, []),
    ],
)
def test_event_during_a_replay_waits_for_it_or_ends_it(event, count, messages):
    async def scenario():
        ticks = Ticks()
        attempt, sent = start(ticks.make_main(), [INPUT, *[TICK] * 10], ticks)
        event(attempt)
        attempt.note_waiting(100)
        assert ticks.count == 3 and not attempt.can_be_recalled
        await ticks.sample()
        assert (ticks.count, ticks.exits, [each.type for each in sent]) == (count, 1, messages)

    asyncio.run(scenario())


@pytest.mark.parametrize("are_scarce", [False, True])
def test_long_journal_keeps_its_thread_unless_threads_are_scarce(are_scarce, monkeypatch):
    @make
    def work() -> None:
        for _ in range(400):
            sync.now()
        sync.sleep(30)

    async def scenario():
        others = {*pacing.handler_threads}
        attempt, sent = start(work.run, [INPUT], SystemClock())
        await until(lambda: sent)
        assert attempt.note_waiting(THREAD_WAIT_MS)
        if are_scarce:
            monkeypatch.setattr(pacing, "SCARCE_THREADS", 1)
        attempt.note_waiting(THREAD_WAIT_MS if are_scarce else 401 * pacing.IDLE_MS_PER_COMMAND)
        assert sent[-1].type == T.SUSPENSION
        await until(lambda: not attempt.threads)
        assert pacing.handler_threads <= others

    asyncio.run(scenario())
