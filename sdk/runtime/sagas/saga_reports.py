"""Reports the compensations that have failed or were skipped, which a person has to make up for.

The handler may catch the error, or never await the saga's task. A report is therefore recorded in
the journal and logged, as well as being added to the invocation's failure. The server flags an
invocation whose journal has such an entry.
"""

import asyncio
import json
from collections.abc import Callable, Sequence
from typing import NamedTuple

from perdure.proto.runs import SAGA_INCOMPLETE
from perdure.sdk.errors import Failure, PauseForPeople, RetryLater, TerminalError
from perdure.sdk.own_log import log as _log
from perdure.sdk.runtime.causes import find_fault, name_error
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.runs import find_continuation
from perdure.sdk.serialization.error_codec import from_failure
from perdure.sdk.source_location import find_raising_line, find_user_code

LOG_FORMAT = "a saga of %s is incomplete: %s"
"""The log message for a report, by which the pytest plugin recognizes it."""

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
        self._texts: list[str] = []  # for the invocation's failure, without locations and advice
        self._has_cancellation_failed = False
        self._postponed: list[tuple[str, str]] = []  # each text with its details
        self._postponed_count = 0  # of compensations
        self._open: dict[Callable[[], list[str]], str] = {}  # with their source locations

    def open(self, list_compensations: Callable[[], list[str]]) -> None:
        """Notes a saga whose block has begun, in case it never ends."""
        self._open[list_compensations] = find_user_code()

    def close(
        self, list_compensations: Callable[[], list[str]], error: BaseException | None
    ) -> None:
        """Forgets a saga, unless ``error`` is a ``BaseException`` that sagas don't react to."""
        if isinstance(error, Exception | asyncio.CancelledError | None) or find_continuation(error):
            self._open.pop(list_compensations, None)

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
        if not self._record(text + _locate(cause)):
            return
        self._texts.append(text)
        if attempt.cancellation.is_requested:
            self._has_cancellation_failed |= any(isinstance(f.error, Exception) for f in failures)

    def postpone(
        self, error: Exception, skipped: Sequence[str], *, is_compensating: bool = False
    ) -> None:
        """Notes a saga that has left its compensations to the retry that ``error`` should cause."""
        self._postponed_count += len(skipped)
        text = (
            f"the retryable error {_describe_error(error)} left a saga, but the handler ended "
            f"without a retry; skipped: {_join(skipped)}"
        )
        self._postponed.append((text, _locate(error) + _advise(error, is_compensating)))

    def add_abandoned(self) -> None:
        """Reports the sagas that are postponed or still open, because the run has ended."""
        run = self._attempt.run
        run.skipped_compensations += self._postponed_count
        reports = [text + details for text, details in self._postponed]
        for list_compensations, location in self._open.items():
            if skipped := list_compensations():
                run.skipped_compensations += len(skipped)
                reports.append(_describe_open(location, skipped, run.next_declaration is not None))
        if reports and self._record(_join(reports, ". ")) and self._postponed:
            self._texts.append(_join([text for text, _ in self._postponed], ". "))

    def _record(self, report: str) -> bool:
        """Logs and records a report. Returns False if an earlier release continued without it."""
        attempt = self._attempt

        def log_and_encode() -> bytes:
            if attempt.runs_steps:
                _log.error(LOG_FORMAT, attempt.description, report)
            return attempt.payloads.encode(json.dumps(report).encode())

        return attempt.record_if_new(SAGA_INCOMPLETE, log_and_encode) is not None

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


def _describe_open(location: str, skipped: Sequence[str], is_continuing: bool) -> str:
    saga = "a saga" if location == "?" else f"the saga at {location}"
    text = f"{saga} neither finished nor compensated; skipped: {_join(skipped)}"
    return f"{text}. Await or cancel its task before continue_as_new" if is_continuing else text


def _locate(error: BaseException) -> str:
    location = find_raising_line(find_fault(error)) or find_raising_line(error)
    return f". The error was raised at {location}" if location else ""


def _advise(error: Exception, is_compensating: bool) -> str:
    fault = find_fault(error)
    if is_compensating or isinstance(fault, RetryLater | PauseForPeople):
        return ". Let it propagate, so that the handler is retried"
    return f". To compensate immediately, declare it with @handler(final={type(fault).__name__})"


def _join(texts: Sequence[str], separator: str = ", ") -> str:
    more = f" and {len(texts) - _LISTED_MAX} more" if len(texts) > _LISTED_MAX else ""
    return separator.join(texts[:_LISTED_MAX]) + more
