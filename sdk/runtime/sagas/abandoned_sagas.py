"""Keeps a replayed saga from taking a cancellation that arrived after its block had ended.

A saga that meets a retryable error takes a queued cancellation, and compensates. Without one, the
saga is *abandoned*, and the handler may carry on. In a replay, later cancellations are queued from
the start, so the journal has to show which of the two happened.

Commands therefore carry the number of sagas that were abandoned before them. An entry of its own
would keep fixed code from continuing.
"""

from typing import Any

from perdure.proto.runs import SAGA_SCOPE
from perdure.sdk.protocol import commands
from perdure.sdk.protocol.commands import Command
from perdure.sdk.protocol.fingerprints import take_fingerprint
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.runtime.sagas.saga_reports import SagaReports

Operation = tuple[str, str, tuple[Any, ...], dict[str, Any]]
"""A step's or handler's name, its object's key or "", and its arguments."""


class AbandonedSagas:
    """Counts the abandoned sagas of one attempt."""

    def __init__(self, journal: Journal, reports: SagaReports) -> None:
        self._count = 0
        self._journal = journal
        self._reports = reports
        self._stamp = journal.stamp
        self._has_adopted_command = False
        # The first compensations of the sagas abandoned since the last step or call.
        self._skipped: dict[tuple[str, str, bytes], int] = {}

    @property
    def needs_report(self) -> bool:
        """True if there are any, and the replay has caught up with any queued cancellation."""
        return self._count > 0 and not self._journal.count_commands_before_cancel()

    def add(self, compensation: Operation) -> None:
        self._count += 1
        self._skipped.setdefault(_identify(compensation), self._count)
        self._update_stamp(refunded=0)

    def note_operation(self, operation: Operation) -> None:
        """Marks the next command if it is a compensation that a saga has just skipped."""
        if self._skipped:
            self._update_stamp(self._skipped.get(_identify(operation), 0))
            self._skipped.clear()

    def claim_cancel(self, error: BaseException, compensation: str, *, has_work: bool) -> bool:
        """Returns whether a saga may take a cancellation, given its first compensation's name."""
        journal = self._journal
        following, last = journal.peek(), journal.last_recorded
        if following is None or last is None or not journal.has_cancel():
            return True
        before_cancel = journal.count_commands_before_cancel()
        if before_cancel < journal.commands_to_replay and self._follows_abandonment(last):
            return False
        if not before_cancel:
            return True
        if has_work and commands.starts(following, SAGA_SCOPE):
            # This entry doesn't show that the handler carried on, and stopping the work replays it.
            is_claimed = before_cancel == 1 or not self._follows_abandonment(following)
            self._has_adopted_command |= is_claimed
            return is_claimed
        if not (commands.starts(following, compensation) and self._can_adopt(following)):
            return False
        self._has_adopted_command = True
        if isinstance(error, Exception):  # equal names and fingerprints prove nothing
            self._reports.postpone(error, [compensation])
        return True

    def _can_adopt(self, refund: Command) -> bool:
        """Returns whether a refund that the handler made itself can serve as the compensation.

        That protects it from the cancellation, but requires that the handler has got no further.
        """
        if not self._follows_abandonment(refund):
            return True  # releases up to 0.8.0 always did this, and may have recorded the rest
        _, refunded = commands.read_abandoned_sagas(refund)
        if refunded != self._count + 1 or commands.is_compensation(refund):
            return False  # it has other arguments, or belongs to another saga
        is_finished = self._journal.has_completion_before_cancel(commands.read_completion(refund))
        return not is_finished or self._journal.count_commands_before_cancel() == 1

    def _follows_abandonment(self, recorded: Command) -> bool:
        count, _ = commands.read_abandoned_sagas(recorded)
        return count > self._count

    def _update_stamp(self, refunded: int) -> None:
        # A higher count would tell replays that the saga which adopted it was abandoned.
        if not self._has_adopted_command:
            fields = commands.encode_abandoned_sagas(self._count, refunded)
            self._journal.stamp = self._stamp + fields


def _identify(operation: Operation) -> tuple[str, str, bytes]:
    name, key, args, kwargs = operation
    return name, key, take_fingerprint(args, kwargs)
