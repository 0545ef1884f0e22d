"""Applies the retry policy: after a failed attempt, the invocation is retried, paused or failed.

Failures are counted in three ways, because the retry policy, the SDKs and the hooks each need a
different count. See ``RetryState``.
"""

import msgspec

from perdure.core.entropy import Entropy
from perdure.core.errors import AbortTimeout, HandlerFailed
from perdure.core.limits import PERSISTENT_FAILURES
from perdure.core.retry import with_jitter
from perdure.engine.commands.apply_version import RATE_LIMITED_RETRIES
from perdure.engine.commands.effects import AttemptFailed, BackOff, Effect, Fail, PauseAttempt
from perdure.engine.pools.rules import is_rate_limited
from perdure.engine.tables.invocations import Failure, FlowControl
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.invoker.attempt_protocol import Behavior, Failed
from perdure.node.registry.model import InvocationRetryPolicy, OnMaxAttempts

# An invocation releases its slots in scopes and pools for retry delays at least this long.
RETRY_DELAY_KEEPS_SLOTS_MS = 2_000
# The longest retry delay that a service may request, so that the retry time stays representable.
RETRY_DELAY_MS_MAX = 100 * 365 * 24 * 3600 * 1000


# Servers may close a connection at any time, so this many consecutive connection losses are retried
# immediately without being counted.
_SILENT_RETRIES_MAX = 3
_RETRY_AFTER_DIGITS_MAX = 12
# A retry counts towards rate limits if the handler failed, but not after a connection error.
_HANDLER_FAILURES = (HandlerFailed.code, AbortTimeout.code)


class Retry(msgspec.Struct, frozen=True):
    """The decision to record ``effects`` and then retry after ``delay_ms``."""

    delay_ms: float
    effects: list[Effect]


class GiveUp(msgspec.Struct, frozen=True):
    """The decision to stop retrying. ``effect`` fails or pauses the invocation."""

    effect: Effect


class RetryState:
    """A session's retry counters, which may be carried over from the previous session."""

    def __init__(self, retries: int = 0, failures_since_command: int = 0) -> None:
        # Counts against the retry policy, and isn't reset by progress. Failures for which the
        # service requested the delay are excluded.
        self.retries = retries
        # Sent to SDKs, which use it to limit a run's retries. Recording a command resets it.
        self.failures_since_command = failures_since_command
        # Used by hooks and metrics. It counts failures regardless of who chose the delay.
        self.failures_in_a_row = failures_since_command
        # An earlier session that got this far has already fired the ``retrying`` hook.
        self.is_reported = max(retries, failures_since_command) >= PERSISTENT_FAILURES
        self._silent_retries = 0
        self._last_failure: AttemptFailure | None = None

    def on_progress(self, has_commands: bool) -> None:
        """Resets failure counters after an attempt makes progress.

        Any progress resets the count of lost connections. If the attempt added commands to the
        journal (``has_commands``), the counts of consecutive failures are reset too.
        """
        self._silent_retries = 0
        if has_commands:
            self.failures_since_command = self.failures_in_a_row = 0
            self._last_failure = None

    def on_failed(
        self,
        failed: Failed,
        policy: InvocationRetryPolicy,
        entropy: Entropy,
        stalled_ms: int = 0,
    ) -> Retry | GiveUp:
        """Counts a failure and decides whether to retry.

        ``stalled_ms`` is the time since the invocation last made progress.
        """
        if failed.is_connection_loss and self._silent_retries < _SILENT_RETRIES_MAX:
            self._silent_retries += 1
            return Retry(0.0, [])
        failure = failed.failure
        match failed.behavior:
            case Behavior.PAUSE:
                return GiveUp(PauseAttempt(failure))
            case Behavior.FAIL:
                return GiveUp(_fail_invocation(failure))
            case Behavior.RETRY:
                pass
        self.failures_in_a_row += 1
        if failed.is_reached:
            self.failures_since_command += 1
        effects: list[Effect] = []
        # Consecutive identical failures are recorded only once.
        if failure != self._last_failure:
            self._last_failure = failure
            effects.append(AttemptFailed(failure))
        if failed.retry_after_ms is not None:
            return Retry(min(float(failed.retry_after_ms), RETRY_DELAY_MS_MAX), effects)
        delay_ms = policy.delay_ms(self.retries + 1)
        if delay_ms is not None:
            delay_ms = min(delay_ms, RETRY_DELAY_MS_MAX)
            if policy.jitter is None:
                delay_ms = with_jitter(delay_ms, entropy)
            else:
                delay_ms += entropy.jitter(delay_ms * policy.jitter)
        total_ms = policy.total_ms
        if delay_ms is None or (total_ms is not None and stalled_ms + delay_ms > total_ms):
            if policy.on_max_attempts is OnMaxAttempts.KILL:
                return GiveUp(_fail_invocation(failure))
            return GiveUp(PauseAttempt(failure))
        self.retries += 1
        return Retry(delay_ms, effects)


def back_off(
    store: PartitionStore,
    flow: FlowControl,
    failed: Failed,
    retry: Retry,
    state: RetryState,
    now_ms: int,
    known_entries: int,
) -> BackOff | None:
    """Decides whether an invocation should release its slots while waiting to retry.

    The slots are released if the delay is long, or if the retry must queue for a rate limit.
    Returns the ``BackOff`` effect that releases the slots, or None to keep them.
    """
    needs_start = (
        failed.failure.error_code in _HANDLER_FAILURES
        and store.apply_version >= RATE_LIMITED_RETRIES
    )
    is_short = retry.delay_ms < RETRY_DELAY_KEEPS_SLOTS_MS
    if is_short and not (needs_start and is_rate_limited(store.ruleset, flow)):
        return None
    return BackOff(
        now_ms + int(retry.delay_ms),
        state.retries,
        state.failures_since_command,
        needs_start,
        known_entries if needs_start else 0,
    )


def _fail_invocation(failure: AttemptFailure) -> Fail:
    return Fail(Failure(failure.code, failure.message, (), failure.stacktrace), failure)


def retry_after_ms(value: bytes, now_ms: int) -> int | None:
    """Converts a ``Retry-After`` header to a delay in milliseconds.

    The header may hold a number of seconds or a date. Returns None if the value is malformed or the
    date is in the past.
    """
    text = value.decode("latin-1").strip()
    if not text:
        return None
    if text.isascii() and text.isdigit():
        return min(int(text[:_RETRY_AFTER_DIGITS_MAX]) * 1000, RETRY_DELAY_MS_MAX)
    from calendar import timegm
    from email.utils import parsedate_to_datetime  # Rarely needed, and loads ten modules.

    try:
        moment = parsedate_to_datetime(text)
        delay = timegm(moment.utctimetuple()) * 1000 - now_ms  # a date without a zone is in UTC
    except (ValueError, OverflowError):
        return None
    return delay if delay > 0 else None
