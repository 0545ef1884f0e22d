"""The answers of ``changed()`` survive a crash after any frame that an attempt sends."""

import pytest
from tests.sdk.runtime.raw_attempts import INPUT, TICK, as_entries, attempt

from perdure import changed, signal
from perdure.proto import service_pb2 as pb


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
