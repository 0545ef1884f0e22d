"""The attempts of steps on the command line."""

from perdure.cli.invocations.invocation_timeline import Timeline
from perdure.cli.invocations.invocation_watch import describe


def test_watch_shows_the_attempt_of_the_step_rather_than_the_invocation() -> None:
    timeline = Timeline()
    state = {"status": "running", "step_attempts": [{"step": "charge", "failed": 6}]}
    for count in (1, 2):
        (change,) = timeline.update({**state, "attempt_count": count})
        assert describe(change, timeline) == "is running attempt 7 of charge"
