"""Reports replayed steps and calls whose arguments differ from the recorded ones."""

from perdure.core.escaping import escape
from perdure.proto.frames import MessageType
from perdure.proto.step_reports import HANDLER, AttemptReport, encode_report
from perdure.sdk.mistakes import isolating_check, log_warning
from perdure.sdk.protocol.arguments import ArgumentComparison
from perdure.sdk.runtime.handler_attempt import HandlerAttempt

# A deploy affects every replay of every in-flight invocation, so each line is reported only once.
_LOCATIONS_MAX = 10_000
_reported_locations = set[str]()


@isolating_check()
def report_changed_arguments(attempt: HandlerAttempt, comparison: ArgumentComparison) -> None:
    """Reports the differences that a complete replay has found, to the server and in the log."""
    if attempt.start.capabilities.wants_changed_arguments:
        _send_report(attempt, comparison)
    _warn(attempt.start.name, comparison)


def _send_report(attempt: HandlerAttempt, comparison: ArgumentComparison) -> None:
    """The report identifies the step or call by position, so it needs no payload codec."""
    if (difference := comparison.take_unexplained()) is not None:
        location = "" if difference.location == "?" else escape(difference.location)
        report = AttemptReport(HANDLER, changed_index=difference.index, changed_location=location)
        attempt.journal.send(MessageType.ATTEMPT_REPORT, encode_report(report))


def _warn(invocation: str, comparison: ArgumentComparison) -> None:
    """Logs a warning for each step or call that was replayed with different arguments.

    Differences marked ``is_expected`` are skipped, and each source location is reported at most
    once.
    """
    for difference in comparison.take_unreported():
        if difference.is_expected or difference.location in _reported_locations:
            continue
        if len(_reported_locations) < _LOCATIONS_MAX:
            _reported_locations.add(difference.location)
            log_warning(
                "changed-arguments",
                "%s replayed %s (#%d, %s) with different arguments, but the recorded result still "
                "applies. Unless a deploy or a setting has changed them, they depend on something "
                "that differs between processes, such as a value that a module computes when it is "
                "imported, or the order of a set",
                *(invocation, difference.description, difference.index, difference.location),
            )
