"""Remembers which callers didn't simply succeed, for longer than their records are kept.

A failed send is still wanted if its sender succeeded, but not if the sender refunded the order or
was rerun. Once the sender has expired, a bulk retry has to tell these cases apart. It can't rely on
the archive, because a failure may have its own retention, exceed the allowance or lose its key.

Only a *root* is remembered: an invocation that no handler has called, and that isn't a rerun. The
success of any other caller proves nothing, since a handler above it may have failed.
"""

from collections.abc import Iterable

from perdure.core.ids import InvocationId
from perdure.engine.apply_context import TIME_MS_MAX, ApplyContext
from perdure.engine.commands.apply_version import RETRY_EVIDENCE
from perdure.engine.invocations.transition_types import RerunHandover, Termination
from perdure.engine.outcomes import ERASED
from perdure.engine.tables.invocations import Spec, failure_period_ms, is_root
from perdure.engine.tables.journal import CallInfo, Entry
from perdure.engine.tables.timers import TimerKind


def note_end(end: Termination) -> None:
    """Remembers a root that has failed, or has been cancelled or killed."""
    if end.result is not ERASED:
        journal = (entry for _, entry in end.context.store.journal.scan(end.id))
        # The stored row still has its failure retention, even if the allowance has refused it.
        _remember(end.context, end.id, end.row.spec, journal)


def note_rerun(rerun: RerunHandover) -> None:
    """Remembers a root that is being rerun, and may therefore repeat its calls."""
    _remember(rerun.context, rerun.id, rerun.row.spec, rerun.journal)


def expire(context: ApplyContext, id: InvocationId) -> None:
    """Forgets a caller, unless a later run with its ID has extended the period."""
    until_ms = context.store.failed_callers.get(id)
    if until_ms is not None and until_ms <= context.now_ms:
        context.store.failed_callers.delete(id)


def _remember(
    context: ApplyContext, id: InvocationId, spec: Spec, journal: Iterable[Entry]
) -> None:
    store = context.store
    if store.apply_version < RETRY_EVIDENCE or not is_root(spec):
        return
    calls = (entry.call for entry in journal if entry.call is not None)
    periods = map(_listed_ms, calls)
    if not (listed_ms := max(periods, default=0)):
        return
    # This covers every call that fails while the caller's own record may still exist.
    until_ms = min(context.now_ms + _listed_ms(spec) + listed_ms, TIME_MS_MAX)
    if until_ms > (store.failed_callers.get(id) or 0):
        store.failed_callers.put(id, until_ms)
        context.set_shared_timer(until_ms, TimerKind.FORGET_CALLER, id, context.lsn)


def _listed_ms(call: Spec | CallInfo) -> int:
    """Returns how long a call may stay listed after it has failed."""
    return max(call.completion_retention_ms, failure_period_ms(call.failure_retention_ms))
