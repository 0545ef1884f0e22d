"""The whole-product simulator compares each proposed command with its decoded copy."""

from unittest.mock import patch

from tests.simulation.harness.product import program
from tests.simulation.harness.product import scenario as s
from tests.simulation.harness.product.simulation import CRASHED, simulate

from perdure.engine.invocations import ending
from perdure.engine.invocations.transition_types import Termination
from perdure.engine.outcomes import DEADLINE_EXCEEDED

# The handler is attempted, cancelled while no worker runs, and then misses its deadline.
_CANCELLED_AND_LATE = s.Scenario(
    (s.Story(s.Call(1, deadline=20), (s.Start(), s.Manage("cancel", 1, after=5))),),
    (s.Outage(50, after=2),),
)


async def _fail_before_the_first_step(_: object) -> str:
    raise RuntimeError("a bug")


def _decide_by_identity(*args, **kwargs) -> Termination:
    end = Termination(*args, **kwargs)
    end.has_missed_deadline = end.result is DEADLINE_EXCEEDED
    return end


def _find_crashes() -> list[str]:
    with patch.object(program._Interpreter, "run", _fail_before_the_first_step):
        return simulate(_CANCELLED_AND_LATE).violations.get(CRASHED, [])


def test_cancelled_call_that_misses_its_deadline_is_applied_like_its_decoded_copy() -> None:
    assert _find_crashes() == []


def test_decision_by_object_identity_is_noticed() -> None:
    with patch.object(ending, "Termination", _decide_by_identity):
        (crash,) = _find_crashes()
    assert "decoded commands give other rows than proposed ones: ['STATISTICS']" in crash
