"""The check after a cut notices each kind of loss and repetition."""

from dataclasses import replace

import pytest
from tests.system.power.acknowledgements import AT_MOST_ONCE_STEP, Contents, find_violations
from tests.system.process.ledger import Line

_ACKNOWLEDGED = Contents({"call": ["x"], "send": None}, ["call", "send"], {"box": 7}, {"key"})
_FOUND = replace(_ACKNOWLEDGED, orders={"call": ["x"], "send": ["y"]})


def _line(kind, index, value):
    return Line(kind, "call", index, value, "-")


def test_unacknowledged_effects_and_retries_of_unrecorded_steps_are_allowed():
    found = replace(_FOUND, entries=["call", "other", "send"], metadata={"key", "other"})
    ledger = [_line("ran", 0, "a"), _line("ran", 0, "b"), _line("seen", 0, "b")]

    assert find_violations(_ACKNOWLEDGED, found, ledger) == []


@pytest.mark.parametrize(
    ("change", "violation"),
    [
        ({"orders": {"call": ["x"]}}, "order send is lost"),
        ({"orders": {"call": ["z"], "send": ["y"]}}, "order call returned ['x'], and now ['z']"),
        ({"entries": ["call"]}, "entry send is lost"),
        ({"entries": ["call", "send", "other", "other"]}, "entry other is repeated"),
        ({"box_checksums": {"box": 0}}, "box box has changed"),
        ({"metadata": set()}, "key is lost"),
    ],
)
def test_changed_contents_are_a_violation(change, violation):
    assert find_violations(_ACKNOWLEDGED, replace(_FOUND, **change), []) == [violation]


@pytest.mark.parametrize(
    ("ledger", "fact"),
    [
        ([_line("ran", 0, "a"), _line("seen", 0, "a"), _line("ran", 0, "b")], "was recorded"),
        ([_line("ran", AT_MOST_ONCE_STEP, value) for value in "ab"], "ran 2 times"),
    ],
)
def test_repeated_step_is_a_violation(ledger, fact):
    (violation,) = find_violations(_ACKNOWLEDGED, _FOUND, ledger)

    assert fact in violation
