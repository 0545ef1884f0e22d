"""The state machine that decides when a cancel signal interrupts a handler."""

import pytest

from perdure.sdk.runtime.cancellation import Cancellation, Phase

NONE, DEFERRED, DELIVERED = Phase.NONE, Phase.DEFERRED, Phase.DELIVERED
BOTH = DEFERRED | DELIVERED
EVENTS = {
    "admit": lambda state: state.admit((), 0),
    "admit before its limit": lambda state: state.admit((5,), 4),
    "admit at its limit": lambda state: state.admit((5,), 5),
    "defer": Cancellation.defer,
    "deliver": lambda state: state.deliver(has_returned=False),
    "deliver too late": lambda state: state.deliver(has_returned=True),
    "merge": Cancellation.merge_deferred,
    "take": Cancellation.take,
    "raise": Cancellation.raise_shield,
    "lower": Cancellation.lower_shield,
}


# A state is (phase, shields, seen, consumed).
@pytest.mark.parametrize(
    ("before", "event", "result", "after"),
    [
        ((NONE, 0, 0, 0), "admit", True, (NONE, 0, 1, 0)),
        ((NONE, 0, 0, 0), "admit before its limit", True, (NONE, 0, 1, 0)),
        ((NONE, 0, 0, 0), "admit at its limit", False, (NONE, 0, 1, 1)),
        ((NONE, 0, 1, 1), "admit at its limit", True, (NONE, 0, 2, 1)),
        ((NONE, 1, 1, 0), "defer", None, (DEFERRED, 1, 0, 0)),
        ((NONE, 0, 1, 0), "deliver", None, (DELIVERED, 0, 1, 1)),
        ((NONE, 0, 1, 0), "deliver too late", None, (DELIVERED, 0, 1, 0)),
        ((DEFERRED, 1, 1, 0), "merge", None, (NONE, 1, 2, 1)),
        ((NONE, 0, 1, 0), "merge", None, (NONE, 0, 1, 0)),
        ((DELIVERED, 1, 2, 1), "deliver", None, (DELIVERED, 1, 2, 2)),
        ((BOTH, 1, 2, 0), "merge", None, (DELIVERED, 1, 3, 1)),
        ((NONE, 0, 1, 0), "take", None, (DELIVERED, 0, 1, 0)),
        ((DEFERRED, 1, 1, 0), "take", None, (BOTH, 1, 1, 0)),
        ((DEFERRED, 1, 0, 0), "raise", None, (DEFERRED, 2, 0, 0)),
        ((NONE, 1, 0, 0), "lower", False, (NONE, 0, 0, 0)),
        ((DEFERRED, 2, 0, 0), "lower", False, (DEFERRED, 1, 0, 0)),
        ((DEFERRED, 1, 0, 0), "lower", True, (NONE, 0, 0, 0)),
        ((DELIVERED, 1, 1, 1), "lower", False, (DELIVERED, 0, 1, 1)),
        ((BOTH, 1, 1, 0), "lower", True, (DELIVERED, 0, 1, 0)),
    ],
)
def test_transition(before, event, result, after):
    state = Cancellation(*before)
    assert EVENTS[event](state) is result
    assert state == Cancellation(*after)


@pytest.mark.parametrize("shields", [0, 1, 2])
@pytest.mark.parametrize("phase", [NONE, DEFERRED, DELIVERED, BOTH])
def test_only_the_first_signal_is_deferred_and_only_by_a_shield(phase, shields):
    assert Cancellation(phase, shields).can_defer == ((phase, shields) in [(NONE, 1), (NONE, 2)])
