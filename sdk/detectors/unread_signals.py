"""Warns about signals that were accepted, but that the handler ends without reading.

Their senders were told that they had arrived, so nothing else would reveal the loss.
"""

from perdure.sdk import mistakes
from perdure.sdk.detectors.abandoned_waits import SignalWaits
from perdure.sdk.runtime.handler_attempt import HandlerAttempt

# Senders choose the names, and may include an ID in each one.
_NAMES_PER_HANDLER_MAX = 10
_NAME_CHARACTERS_MAX = 100


@mistakes.isolating_check()
def warn_of_unread_signals(attempt: HandlerAttempt, waits: SignalWaits | None) -> None:
    """Logs a warning for each name. Call this once the handler has produced its output."""
    if attempt.run.next_declaration is not None or attempt.cancellation.is_delivered:
        return  # The next run inherits the signals, and a cancellation is meant to drop work.
    unread = {*attempt.signals.unclaimed}
    if waits is not None:
        unread = unread.union(waits.lost) - waits.reported
    queued = (each.signal for each in attempt.journal.notifications)
    names = {each for each in (*unread, *queued) if isinstance(each, str)}
    if not names or (handler := attempt.handler) is None:
        return
    subject = f"{handler.service_name}/{handler.name} ended without reading the signal"
    known = sum(text.startswith(subject) for text in [*mistakes.reported])
    for name in sorted(names):
        text = (
            f"{subject} {name[:_NAME_CHARACTERS_MAX]!r}, which had been accepted and is now lost. "
            "If every message matters, send it as a call to an object"
        )
        if known < _NAMES_PER_HANDLER_MAX and text not in mistakes.reported:
            known += 1
            mistakes.warn_of_mistake("unread-signal", text, invocation=attempt.description)
