"""Assigns each run its own random seed and awakeable numbers.

In a rerun, the retained commands keep their original seeds and numbers, so replay stays
deterministic.
"""

import msgspec

from perdure.core.hashing import digest_of, random_seed, random_seed_of_run
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import (
    DERIVED_SEEDS,
    DISTINCT_SEEDS,
    LIFECYCLE,
    SEEDS_BY_TIME,
)
from perdure.engine.invocations.transition_types import ContinueHandover, RerunHandover
from perdure.engine.tables.invocations import Spec, first_run_of, has_archived_work
from perdure.proto import service_pb2 as pb
from perdure.proto.runs import Retained, Run, StepOrigin

# The server doesn't know how many awakeables a run has created, so the next one skips this many.
_AWAKEABLES_SKIPPED = 1 << 20
_AWAKEABLE_NUMBERS = 1 << 31


def run_of(target: InvocationId, spec: Spec) -> Run:
    """Returns an invocation's current ``Run``, which holds the run number and random seed.

    No ``Run`` is stored for a first run, so one is built from ``spec``.
    """
    seed = spec.random_seed or random_seed(spec.prefix.seed_of if spec.prefix else target)
    return spec.run or Run(0, seed)


def make_seed(context: ApplyContext, target: InvocationId) -> int:
    """Returns the seed of a new invocation, or 0 if it is derived from the ID alone."""
    version = context.store.apply_version
    if version >= DISTINCT_SEEDS:
        return _fresh_seed(context, target, 0)
    return random_seed_of_run(target, context.now_ms) if version >= SEEDS_BY_TIME else 0


def distinct_time_ms(context: ApplyContext) -> int:
    """Returns the time that tells a record from one that had the same LSN before a restore."""
    is_distinct = context.store.apply_version >= DISTINCT_SEEDS
    return context.proposed_at_ms if is_distinct else context.now_ms


def renew(handover: ContinueHandover) -> None:
    """Assigns a new run number and seed after ``continue_as_new``."""
    context = handover.context
    has_digest = handover.continuation.signals_digest is not None
    if has_digest and context.store.apply_version >= DERIVED_SEEDS:
        seed, derived_at_ms = _derive_seed(handover), distinct_time_ms(context)
    else:
        seed, derived_at_ms = _fresh_seed(context, handover.id, handover.spec.random_seed), 0
    declared_input = handover.continuation.declared_input
    handover.set_run(
        number=handover.run.number + 1, seed=seed, retained=(), declared_input=declared_input
    )
    handover.set_run(step_origin=None)
    handover.set_spec(random_seed=seed, derived_at_ms=derived_at_ms)
    if context.store.apply_version >= LIFECYCLE:
        handover.set_run(continued_lsn=context.lsn)


def renew_after_kept_commands(rerun: RerunHandover) -> None:
    """Assigns a rerun its own run number and random seed.

    The new seed applies only after the retained commands, which replay with their original seeds.
    """
    origin = None
    if rerun.command.continues:  # No step is discarded, so no key can pass to different work.
        origin = rerun.run.step_origin or StepOrigin(format_invocation_id(rerun.id), rerun.run.seed)
    rerun.run = next_run(rerun.context, rerun.new_id, rerun.run, rerun.last_command)
    rerun.set_run(declared_input=rerun.command.declared_input, step_origin=origin)
    if rerun.keeps_identity:  # Its relation to any invocation that it repeats stays as it was.
        rerun.set_prefix(first_run=first_run_of(rerun.row.spec))
    else:
        rerun.set_run(keeps_callers=rerun.command.keeps_callers)
    if rerun.last_command and has_archived_work(rerun.row):
        rerun.set_prefix(has_archived_work=True)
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
        seed=_fresh_seed(context, new_id, before.seed),
        last_awakeable=(before.last_awakeable + _AWAKEABLES_SKIPPED) % _AWAKEABLE_NUMBERS,
        retained=tuple(retained),
    )


def first_seed(run: Run) -> int:
    """Returns the first random seed that a run uses.

    A rerun has separate seeds for retained commands and new commands. An SDK that supports only one
    seed receives the first.
    """
    return run.retained[0].seed if run.retained else run.seed


def _derive_seed(handover: ContinueHandover) -> int:
    """Returns a seed that is the same if the run continues in the same way after a restore."""
    digest = digest_of(
        handover.run.number,
        handover.run.seed,
        handover.row.progress.command_count,
        pb.InputCommandMessage.FromString(handover.entries[0].payload).value.content,
        handover.continuation.signals_digest,
    )
    return int.from_bytes(digest[:8]) or 1


def _fresh_seed(context: ApplyContext, target: InvocationId, previous: int) -> int:
    """Returns a seed that no other run has had. A restore reuses LSNs, so the time counts too."""
    if context.store.apply_version < DERIVED_SEEDS:
        return random_seed_of_run(target, previous + context.lsn)
    digest = digest_of(target, previous, context.lsn, distinct_time_ms(context))
    return int.from_bytes(digest[:8]) or 1
