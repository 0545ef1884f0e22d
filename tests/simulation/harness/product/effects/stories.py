"""Scenarios whose programs are trees, and what clients and operators do to them."""

from typing import Literal

from tests.simulation.harness.product.admin import RerunParameter
from tests.simulation.harness.product.effects.tree import Call, Target
from tests.simulation.harness.product.scenario import Action, Value

from perdure.sdk.serving.endpoint import AWAITING_ON_DELAY_MS

Debouncing = Literal["overlapping", "ordered", "ordered without quiet"]


def inactivity_timeout(suspends_early: bool) -> float:
    """Returns the inactivity timeout of all handlers, in seconds."""
    return 0.4 if suspends_early else 5


def time_to_suspension(suspends_early: bool) -> float:
    """Returns how long a handler waits before it is asked to suspend, apart from latency."""
    # The timeout restarts when the worker, at its second check, reports what the handler awaits.
    return inactivity_timeout(suspends_early) + 2 * AWAITING_ON_DELAY_MS / 1000


class Manage(Action):
    """Applies an admin verb to the latest invocation of a call."""

    verb: Literal["cancel", "kill", "pause", "resume"]
    call: int
    by_original_id: bool = False


class CancelAll(Action):
    """Cancels all invocations of a handler in bulk, even those of other stories."""

    target: Target = "service"


class Rerun(Action):
    """Reruns the latest invocation of a call. Unless it interrupts, it first awaits the result."""

    call: int
    from_step: int | None = None  # counts the run's steps and calls, and wraps around
    interrupt: bool = False
    parameter: RerunParameter = "from_step"  # how the request identifies that step


class Signal(Action):
    """Signals the latest invocation of a call, whether or not it is waiting."""

    call: int
    copies: int = 1  # which have the same idempotency key
    by_original_id: bool = False


class Await(Action):
    """Awaits the result of a call by its original ID."""

    call: int


class Approve(Action):
    """Resolves the promise of a workflow, even if it hasn't started or was approved before."""

    call: int


class Retry(Action):
    """Retries all failed invocations in bulk, while others are still running."""

    from_failure: bool = False


class Fix(Action):
    """Fixes the bug in all broken steps."""


class Story(Value):
    """A call that a client sends ``at`` some time, and the actions that follow."""

    call: Call
    actions: tuple[Action, ...] = ()
    at: float = 0


class Scenario(Value):
    """Stories, and the deploys and faults that happen alongside them."""

    stories: tuple[Story, ...] = ()
    actions: tuple[Action, ...] = ()
    suspends_early: bool = False  # so that almost every wait is followed by a replay
    has_lazy_state: bool = False
    retries_before_fix: bool = False
    has_sync_handlers: bool = False
    debouncing: Debouncing = "overlapping"
    continues_first: bool = False  # the repair starts over only what can't continue
    while_continuing: tuple[Action, ...] = ()  # timed from the request that follows the fix
