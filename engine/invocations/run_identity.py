"""Assigns each run its own random seed and awakeable numbers.

In a rerun, the retained commands keep their original seeds and numbers, so replay stays
deterministic.
"""

import msgspec

from perdure.core.hashing import random_seed, random_seed_of_run
from perdure.core.ids import InvocationId
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import LIFECYCLE
from perdure.engine.invocations.transition_types import ContinueHandover, RerunHandover
from perdure.engine.tables.invocations import Spec
from perdure.proto.runs import Retained, Run

# The server doesn't know how many awakeables a run has created, so the next one skips this many.
_AWAKEABLES_SKIPPED = 1 << 20
_AWAKEABLE_NUMBERS = 1 << 31


def run_of(target: InvocationId, spec: Spec) -> Run:
    """Returns an invocation's current ``Run``, which holds the run number and random seed.

    No ``Run`` is stored for a first run, so one is built from ``spec``.
    """
    seed = spec.random_seed or random_seed(spec.prefix.seed_of if spec.prefix else target)
    return spec.run or Run(0, seed)


def renew(handover: ContinueHandover) -> None:
    """Assigns a new run number and seed after ``continue_as_new``."""
    seed = random_seed_of_run(handover.id, handover.spec.random_seed + handover.context.lsn)
    declared_input = handover.continuation.declared_input
    handover.set_run(
        number=handover.run.number + 1, seed=seed, retained=(), declared_input=declared_input
    )
    handover.set_spec(random_seed=seed)
    if handover.context.store.apply_version >= LIFECYCLE:
        handover.set_run(continued_lsn=handover.context.lsn)


def renew_after_kept_commands(rerun: RerunHandover) -> None:
    """Assigns a rerun its own run number and random seed.

    The new seed applies only after the retained commands, which replay with their original seeds.
    """
    rerun.run = next_run(rerun.context, rerun.new_id, rerun.run, rerun.last_command)
    rerun.set_run(declared_input=rerun.command.declared_input)
    rerun.set_spec(random_seed=first_seed(rerun.run))


def next_run(context: ApplyContext, new_id: InvocationId, before: Run, last_command: int) -> Run:
    """Builds the ``Run`` for a rerun, with a new seed and new awakeable numbers.

    ``before`` is the previous run. Commands up to ``last_command`` will be replayed, so the result
    also records their original seeds and awakeable numbers.
    """
    retained: list[Retained] = []
    covered = 0
    for part in (*before.retained, Retained(last_command, before.seed, before.last_awakeable)):
        if (end := min(part.last_command, last_command)) > covered:
            retained.append(msgspec.structs.replace(part, last_command=end))
            covered = end
    return msgspec.structs.replace(
        before,
        number=before.number + 1,
        seed=random_seed_of_run(new_id, before.seed + context.lsn),
        last_awakeable=(before.last_awakeable + _AWAKEABLES_SKIPPED) % _AWAKEABLE_NUMBERS,
        retained=tuple(retained),
    )


def first_seed(run: Run) -> int:
    """Returns the first random seed that a run uses.

    A rerun has separate seeds for retained commands and new commands. An SDK that supports only one
    seed receives the first.
    """
    return run.retained[0].seed if run.retained else run.seed
