"""Mutations that each remove one rule that keeps money or answers from going astray."""

from unittest.mock import patch

from tests.simulation.harness.product.money import simulation
from tests.simulation.harness.product.money import stories as s
from tests.simulation.harness.product.mutations import Mutation

from perdure.admin.api.operations import actions
from perdure.admin.api.reruns.safety import descendants, repeated_calls
from perdure.engine.invocations import ended_workflows
from perdure.sdk.steps import key_marks

_DAY = s.Visit()


def _order(shape, *moods, last=_DAY, bad_visits=0):
    return s.Scenario((s.Order(shape, 0, moods, bad_visits),), (_DAY, last))


def _approval(*actions):
    return s.Scenario((s.Approval(actions),), (s.Visit(50),) * len(actions))


MUTATIONS = [
    Mutation(
        simulation.ONCE,
        "a step isn't retried with an old key",
        patch.object(key_marks, "is_too_old", lambda _: False),
        _order("payout", "loses responses"),
    ),
    Mutation(
        simulation.ONCE,
        "a key's first read survives a power cut",
        patch.object(key_marks, "note_read", lambda *_, **__: None),
        _order("payout", "hangs", last=s.Visit(72, is_dark=True)),
    ),
    Mutation(
        simulation.ONCE,
        "a step that is known to read its key announces that first",
        patch.object(key_marks, "should_announce", lambda _: False),
        s.Scenario(
            (s.Order(), s.Order(visit=1, cuts_power=True)),
            (_DAY, _DAY, s.Visit(72, is_dark=True)),
        ),
    ),
    *(
        Mutation(
            simulation.ONCE,
            f"a step in doubt gets no new key in a {shape}",
            patch.object(descendants, "find_steps_in_doubt", lambda _: []),
            _order(shape, "loses responses", last=s.Visit(1, retries=1)),
        )
        for shape in ("saga", "callee")
    ),
    Mutation(
        simulation.PAID,
        "a send is left to a caller that is still refunding",
        patch.object(repeated_calls, "_find_open_rerun", lambda *_: None),
        _order("sending", last=s.Visit(1, retries=2), bad_visits=1),
    ),
    Mutation(
        simulation.FINISHED,
        "an operator can accept an old key",
        patch.object(actions, "clear_old_keys", lambda *_: ()),
        _order("payout", "down"),
    ),
    Mutation(
        simulation.OWN_ANSWER,
        "an expired workflow refuses answers",
        patch.object(ended_workflows, "is_late", lambda *_: False),
        _approval("request", None, "answer", "both"),
    ),
    Mutation(
        simulation.OWN_ANSWER,
        "a new start drops the answers to an archived workflow",
        patch.object(ended_workflows, "drop_answers", lambda *_: None),
        s.Scenario((s.Approval(("failing request", "answer", "both")),), (s.Visit(50),) * 3),
    ),
    Mutation(
        simulation.TIMELY,
        "an early answer is kept for its workflow",
        patch.object(ended_workflows, "is_late", lambda *_: True),
        _approval("answer", "request"),
    ),
]
