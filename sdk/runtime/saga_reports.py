"""Reports the compensations that have failed or were skipped, which a person has to make up for.

The handler may catch the error, or never await the saga's task. A report is therefore recorded in
the journal and logged, as well as being added to the invocation's failure.
"""

import asyncio
import json
from collections.abc import Sequence
from typing import NamedTuple

from perdure.proto.runs import SAGA_INCOMPLETE
from perdure.sdk.errors import Failure, TerminalError
from perdure.sdk.own_log import log as _log
from perdure.sdk.runtime.causes import find_fault, name_error
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.serialization.error_codec import from_failure

# These keep a failure's message readable, however many compensations there are.
_LISTED_MAX = 10
_ERROR_CHARACTERS_MAX = 300


class FailedCompensation(NamedTuple):
    """A compensation that raised a terminal error or was interrupted."""

    name: str
    first_command: int
    error: BaseException


class SagaReports:
    """The reports of one attempt's incomplete sagas."""

    def __init__(self, attempt: HandlerAttempt) -> None:
        self._attempt = attempt
        self._texts: list[str] = []
        self._has_cancellation_failed = False
        self._postponed: list[str] = []
        self._postponed_count = 0  # of compensations

    def add(
        self, cause: BaseException, failures: Sequence[FailedCompensation], skipped: Sequence[str]
    ) -> None:
        """Reports a saga that didn't fully compensate after its block had raised ``cause``."""
        attempt = self._attempt
        attempt.run.failed_compensations += [each.first_command for each in failures]
        attempt.run.skipped_compensations += len(skipped)
        problems = _join([*map(_describe_failure, failures)]) or "the saga was interrupted"
        text = f"{problems} after {_describe_error(cause)}"
        if skipped:
            text += f"; skipped: {_join(skipped)}"
        if self._record(text) and attempt.cancellation.is_requested:
            self._has_cancellation_failed |= any(isinstance(f.error, Exception) for f in failures)

    def postpone(self, error: Exception, skipped: Sequence[str]) -> None:
        """Notes a saga that has left its compensations to the retry that ``error`` should cause."""
        self._postponed_count += len(skipped)
        self._postponed.append(
            f"the retryable error {_describe_error(error)} left a saga, but the handler ended "
            f"without a retry; skipped: {_join(skipped)}"
        )

    def add_postponed(self) -> None:
        """Reports those sagas, because the handler has ended and there will be no retry."""
        if self._postponed:
            self._attempt.run.skipped_compensations += self._postponed_count
            advice = ". To make a saga compensate, raise TerminalError inside its block"
            self._record(_join(self._postponed, ". "), advice)

    def _record(self, text: str, advice: str = "") -> bool:
        """Logs and records a report. Returns False if an earlier release continued without it."""
        attempt = self._attempt

        def log_and_encode() -> bytes:
            if attempt.runs_steps:
                _log.error("a saga of %s is incomplete: %s%s", attempt.description, text, advice)
            return attempt.payloads.encode(json.dumps(text).encode())

        if attempt.record_if_new(SAGA_INCOMPLETE, log_and_encode) is None:
            return False
        self._texts.append(text)
        return True

    def annotate(self, failure: Failure) -> Failure:
        """Appends the reports to the invocation's failure.

        Standard failures such as "cancelled" are recognized by their messages, so they stay as they
        are. The exception is a cancellation whose compensations failed, which counts as a failure.
        """
        if not self._texts:
            return failure
        error = from_failure(failure._replace(metadata={}))
        if type(error) is not TerminalError and not self._has_cancellation_failed:
            return failure
        text = self._attempt.payloads.encode_text(_join(self._texts, ". "), SAGA_INCOMPLETE)
        return failure._replace(message=f"{failure.message} [{text}]")


def _describe_failure(failure: FailedCompensation) -> str:
    if isinstance(failure.error, asyncio.CancelledError):
        return f"compensation {failure.name} was interrupted"
    return f"compensation {failure.name} failed ({_describe_error(failure.error)})"


def _describe_error(error: BaseException) -> str:
    if isinstance(error, asyncio.CancelledError):
        return "a cancellation"
    return name_error(find_fault(error))[:_ERROR_CHARACTERS_MAX]


def _join(texts: Sequence[str], separator: str = ", ") -> str:
    more = f" and {len(texts) - _LISTED_MAX} more" if len(texts) > _LISTED_MAX else ""
    return separator.join(texts[:_LISTED_MAX]) + more
