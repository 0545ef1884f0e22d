"""Records the attempts of each step and handler, so that retries can be inspected.

Once a history reaches its maximum length, it keeps only the first attempt and the latest ones.
"""

from msgspec.structs import replace

from perdure.core.ids import InvocationId
from perdure.core.limits import RECORDED_ATTEMPTS_MAX
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.apply_version import ATTEMPT_HISTORIES
from perdure.engine.commands.effects import RecordAttempt, RecordRetry
from perdure.engine.invocations.journal_writer import JournalWriter
from perdure.engine.tables.attempt_history import AttemptHistory, AttemptOutcome
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto.step_reports import HANDLER


def record_in_history(
    context: ApplyContext,
    target: InvocationId,
    journal: JournalWriter,
    effect: RecordAttempt | RecordRetry,
) -> None:
    """Records an attempt, or the start time of a retry, in a step's or handler's history."""
    if context.store.apply_version < ATTEMPT_HISTORIES:
        return
    if isinstance(effect, RecordAttempt):
        _record_attempt(context, target, journal, effect)
    else:
        _record_retry(context.store, target, effect)


def _record_attempt(
    context: ApplyContext, target: InvocationId, journal: JournalWriter, effect: RecordAttempt
) -> None:
    """Appends an attempt to its history, evicting the second-oldest one if the history is full."""
    history = context.store.attempt_histories.get(target, index_suffix(effect.completion))
    attempts = list(history.attempts) if history is not None else []
    # The reporter may have skipped some attempts, or have started counting again.
    attempt, reported = effect.attempt, history.reported_number if history is not None else 0
    advance = max(attempt.number - reported, 1)
    attempt = replace(attempt, number=advance + (attempts[-1].number if attempts else 0))
    if effect.completion == HANDLER and attempt.outcome != AttemptOutcome.LEADER_LOST:
        attempt = replace(attempt, ended_at_ms=context.now_ms)  # the same time as its event
    if attempts and advance == 1 and not attempts[-1].retried_at_ms:
        attempts[-1] = replace(attempts[-1], retried_at_ms=attempt.started_at_ms)
    # An outage produces the same stack trace repeatedly, so only the latest copy is stored. The
    # first attempt keeps its own copy, because the attempt after it may be evicted.
    if len(attempts) > 1 and attempt.stacktrace and attempts[-1].stacktrace == attempt.stacktrace:
        attempts[-1] = replace(attempts[-1], stacktrace="", has_next_stacktrace=True)
    attempts.append(attempt)
    del attempts[1 : 1 - RECORDED_ATTEMPTS_MAX]
    journal.has_attempt_history = True
    history = AttemptHistory(
        effect.step, tuple(attempts), context.now_ms, journal.command_count, effect.attempt.number
    )
    _put(context.store, target, effect.completion, history)


def _record_retry(store: PartitionStore, target: InvocationId, effect: RecordRetry) -> None:
    """Records when the handler's latest attempt was retried, unless a time is already recorded."""
    history = store.attempt_histories.get(target, index_suffix(HANDLER))
    if history is not None and not history.latest.retried_at_ms:
        latest = replace(history.latest, retried_at_ms=effect.started_at_ms)
        _put(store, target, HANDLER, replace(history, attempts=(*history.attempts[:-1], latest)))


def _put(
    store: PartitionStore, target: InvocationId, completion: int, history: AttemptHistory
) -> None:
    size = sum(attempt.text_size for attempt in history.attempts)
    store.attempt_histories.put(target, index_suffix(completion), history, size)
