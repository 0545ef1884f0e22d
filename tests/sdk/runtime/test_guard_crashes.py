"""The answers of ``changed()`` survive a crash after any frame that an attempt sends."""

import pytest

from perdure import changed, signal
from perdure.core.clock import SystemClock
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import FrameReader, encode_frame, is_command
from perdure.proto.frames import MessageType as T
from perdure.sdk.protocol import wire
from perdure.sdk.runtime.handler_attempt import HandlerAttempt

INPUT = (T.INPUT_COMMAND, wire.value(14, b"null"))
TICK = (T.SIGNAL_NOTIFICATION, wire.text(3, "tick") + wire.value(5, b"1"))


class Frames(list):
    def write(self, data):
        self.extend(FrameReader(1 << 20).feed(data))

    def close(self):
        """The frames remain available."""


def attempt(main, journal, **fields):
    start = pb.StartMessage(known_entries=len(journal), **fields).SerializeToString()
    sent = Frames()
    running = HandlerAttempt(main, 7, sent, SystemClock())
    running.feed(b"".join(encode_frame(*entry) for entry in [(T.START, start), *journal]))
    running.drain()
    return sent, running.history


def as_entries(frames):
    for frame in frames:
        if is_command(frame.type):
            yield frame.type, frame.payload
        elif frame.type == T.PROPOSE_RUN_COMPLETION:
            fields = dict(wire.fields(frame.payload))
            yield T.RUN_COMPLETION, wire.number(1, fields[1]) + wire.value(5, fields[14])


@pytest.mark.parametrize(
    ("entries_at_suspension", "expected"),
    [(0, "TTTT TTTT TTTT"), (1, "FFFF TTTT TTTT"), (2, "FFFF FFFF TTTT")],
)
def test_answers_are_the_same_after_a_crash(entries_at_suspension, expected):
    answers = []

    async def main(_):
        rounds = []
        for _ in range(3):
            before = changed("a"), changed("b")
            await signal("tick", int)
            rounds.append("".join("FT"[each] for each in (*before, changed("a"), changed("b"))))
        answers.append(" ".join(rounds))
        return b"null"

    journal, wait = [INPUT, TICK, TICK, TICK], {"entries_at_suspension": entries_at_suspension}
    sent, history = attempt(main, journal, **wait)
    entries = [*as_entries(sent)]
    for count in range(len(entries) + 1):
        repeated, repeated_history = attempt(main, journal + entries[:count], **wait)
        assert [*as_entries(repeated)] == entries[count:]
        assert repeated_history == history  # or running steps couldn't be adopted
    attempt(main, journal + entries)  # an older server doesn't send the suspension
    assert answers == [expected] * (len(entries) + 3)


def test_drained_attempt_reports_the_signals_that_it_has_consumed():
    async def main(_):
        while True:
            await signal("tick", int)

    [frame], _ = attempt(main, [INPUT, TICK, TICK], wakes_on_notifications=True)
    assert pb.SuspensionMessage.FromString(frame.payload).seen_notifications == 2
