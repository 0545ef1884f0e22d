"""Mutations that each remove one rule about deploys, and the invariant that must notice."""

from unittest.mock import patch

from tests.simulation.harness.product.edits import orders
from tests.simulation.harness.product.edits import stories as s
from tests.simulation.harness.product.edits.statements import Charge, Receive, Sleep
from tests.simulation.harness.product.mutations import Mutation

from perdure.node.invoker.protocol import start_message
from perdure.sdk.api.definitions import Definitions
from perdure.sdk.runtime.guard_places import OldBranch
from perdure.sdk.runtime.trials import TrialResult
from perdure.sdk.serving.check import checker
from perdure.sdk.serving.guard_advice import GuardTally


def _editing(*actions: s.Action) -> s.Scenario:
    return s.Scenario((Charge(1), Receive(2)), actions=actions)


async def _choose_current(self: Definitions, _: object) -> object:
    return self.all[0]


MUTATIONS = (
    Mutation(
        orders.ONCE,
        "a guard's False binds the other guards of its name",
        patch.object(OldBranch, "can_leave", lambda *_: True),
        _editing(s.Release((s.Move(1, index=2),), "inline")),
    ),
    Mutation(
        orders.SPLIT,
        "a worker learns where an invocation was suspended",
        patch.object(start_message, "add_last_suspension", lambda *_: None),
        _editing(s.Release((s.Insert(Charge(3), index=1),), "inline")),
    ),
    Mutation(
        orders.WAITS,
        "a definition that waits is preferred after a crash",
        patch.object(TrialResult, "skips_wait_of", lambda *_: False),
        s.Scenario(
            (Charge(1), Receive(2), Charge(3)),
            actions=(s.Release((s.Remove(2),), interruption="crash"),),
            setup=s.Setup(suspends_late=True),
        ),
    ),
    Mutation(
        orders.ENDS,
        "the check warns of a signal that is no longer awaited",
        patch.object(checker, "_find_dropped_signal", lambda *_: None),
        _editing(s.Release((s.Rename(2, "packed"),), caution="if needed")),
    ),
    Mutation(
        orders.REMEDIED,
        "previous definitions are tried",
        patch.object(Definitions, "_find_best", _choose_current),
        _editing(s.Release((s.Remove(1),))),
    ),
    Mutation(
        orders.CLEANED,
        "the check counts the invocations that need a guard",
        patch.object(GuardTally, "add", GuardTally.declare),
        _editing(
            s.Release((s.Remove(1), s.Insert(Charge(3), index=2)), "inline"),
            s.CleanUp(),
        ),
    ),
    Mutation(
        orders.NO_EXTRAS,
        "the check warns if an invocation would go back to older code",
        patch.object(checker, "_find_superseded", lambda *_: None),
        s.Scenario(
            (Charge(1), Sleep(2), Charge(3)),
            (s.Story(at=1),),
            (s.Release((s.Remove(3),)), s.Release((s.Remove(1),), caution="if needed", after=1)),
        ),
    ),
)
