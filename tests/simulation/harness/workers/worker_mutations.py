"""Mutations that each remove a rule for workers. The simulation must notice every one."""

from typing import Any, NamedTuple

from tests.simulation.harness.node.simulated_node import Violation
from tests.simulation.harness.workers.worker_history import (
    LeftBehind,
    OverCapacity,
    Overlap,
    Overtaking,
    Stranded,
)

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Worker
from perdure.node.invoker.session.step_owners import StepOwners
from perdure.node.invoker.session.waiting_steps import WaitingSteps
from perdure.sdk.runtime.slots import Limit
from perdure.sdk.runtime.step_table import StepTable
from perdure.sdk.serving.sticky_work import StickyInvocations
from perdure.sdk.steps.step_attempt import StepAttempt


class Mutation(NamedTuple):
    """An attribute of the product, its replacement, and the violation that must follow.

    ``first_seed`` saves time: it is the first one that noticed. If it no longer does, others will.
    """

    rule: str
    owner: object
    name: str
    replacement: Any
    violation: type[Violation]
    first_seed: int = 0


_stop_steps = StepOwners.stop_steps


def _nothing(*_: object) -> None:
    pass


def _release_lock(self: StepOwners, worker: Worker, invocation: InvocationId, _: bytes) -> None:
    _stop_steps(self, worker, invocation, b"")


MUTATIONS = [
    Mutation("the next attempt goes to the owner", StepOwners, "begin_attempt", _nothing, Overlap),
    Mutation("an absent owner has time to return", StepOwners, "hold_back", _nothing, Overlap),
    Mutation("a timeout waits for the step to end", StepAttempt, "stop_grace_s", 0.0, Overlap, 8),
    Mutation("a handler waits for a stopping step", StepTable, "are_stopping", False, Overtaking),
    Mutation("a kill keeps the lock", StepOwners, "stop_steps", _release_lock, Overtaking, 12),
    Mutation("a step waits for a slot", Limit, "is_full", False, OverCapacity),
    Mutation("a waiting step moves", WaitingSteps, "_enqueue", _nothing, Stranded, 46),
    Mutation(
        "a stopping worker stays", StickyInvocations, "on_attempt_end", _nothing, LeftBehind, 2
    ),
]
