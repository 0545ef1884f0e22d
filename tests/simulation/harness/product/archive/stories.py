"""Scenarios that last for days, in which calls fail and an operator comes back to them later."""

from typing import Literal

from tests.simulation.harness.product.scenario import Value

Setting = Literal["unset", "3d", "12d", "0s", "only another"]
"""The value of ``retention.failures``. With the last, only ``retention.journal`` is set."""

Shape = Literal[
    "service",  # pays
    "own retention",  # the same, in a service that declares its retention
    "object",
    "workflow",
    "reusable",
    "chain",  # awaits a call that pays, and fails if it does
    "fallback",  # awaits a call that pays, and sends a bill if it fails
    "sender",  # sends to a handler that pays
    "parent",  # awaits a child workflow that takes a deposit, and then pays
    "delegate",  # awaits a child workflow that pays, and fails if it does
]
WORKFLOWS = ("workflow", "reusable")

# Time passes in multiples of this. No retention period is one, so nothing expires during a visit.
TICK_HOURS = 5


class Call(Value):
    """Places a new order with the story's key."""

    ending: Literal["fails", "succeeds", "misses its deadline"] = "fails"
    is_from_handler: bool = False


class Approve(Value):
    """Resolves a promise of the story's workflow."""


class ReuseChild(Value):
    """Places another order, which succeeds, with the key of the latest order's child workflow."""


class Retry(Value):
    """Retries the story's failures in bulk."""

    from_failure: bool = True
    fails_again: bool = False


class Purge(Value):
    """Purges the story's invocations."""


class Erase(Value):
    """Erases the story's label, and optionally its workflow's key."""

    by_key: bool = False


Action = Call | Approve | ReuseChild | Retry | Purge | Erase


class Story(Value):
    """What happens to one key. It has an action for each visit, or None."""

    shape: Shape = "service"
    actions: tuple[Action | None, ...] = ()


class Visit(Value):
    """A few minutes of activity, ``ticks`` times ``TICK_HOURS`` after the previous visit.

    Attributes:
        expiry_fault: If set, a fault strikes this many seconds after the time has passed.
        action_fault: If set, a fault strikes this many seconds after the stories' actions begin.
    """

    ticks: int = 5
    expiry_fault: float | None = None
    action_fault: float | None = None


class Scenario(Value):
    """Stories, and the visits at which they advance."""

    stories: tuple[Story, ...] = ()
    visits: tuple[Visit, ...] = ()
    setting: Setting = "unset"
