"""Decides what ``changed()`` returns. The first rule that applies gives the answer:

1. During a replay, the journal decides: True at the marker ``changed NAME``, and otherwise False.
2. An earlier True for the name holds. So does a False, unless a loop is back where it began.
3. False, if the invocation had passed the guard before it last suspended.
4. True.

Every True is recorded, and so is a False from rule 3, as ``unchanged NAME``. A False from rule 2
can be derived again. It normally stays out of the journal, which remains valid for the old code.
"""

from types import FrameType
from typing import TYPE_CHECKING, NoReturn

import msgspec

from perdure.core.escaping import escape
from perdure.sdk.errors import JournalMismatch
from perdure.sdk.protocol import commands
from perdure.sdk.protocol.journal import Journal
from perdure.sdk.runtime.guard_places import OldBranch
from perdure.sdk.source_location import describe_line, find_user_code, is_users

if TYPE_CHECKING:
    from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class GuardUse(msgspec.Struct):
    """How one invocation has used the guards of one name.

    Attributes:
        location: The source location of the first one that it reached, or "" in a library.
        took_old_branch: At least one answer was False.
        is_recorded: The journal contained a marker before this attempt.
    """

    name: str
    location: str
    is_retired: bool = False
    took_old_branch: bool = False
    is_recorded: bool = False


class ChangeGuards:
    """The guards that one attempt has evaluated."""

    def __init__(self) -> None:
        self._guards: dict[str, _Guard] = {}

    def evaluate(
        self, attempt: "HandlerAttempt", name: str, caller: FrameType, *, is_retired: bool
    ) -> bool:
        """Returns whether the calling code should take the new branch.

        Raises:
            JournalMismatch: The guard is retired, but the invocation took the old branch.
        """
        if (guard := self._guards.get(name)) is None:
            location = describe_line(caller) if is_users(caller.f_code.co_filename) else ""
            guard = self._guards[name] = _Guard(GuardUse(name, location))
        # A later guard must not record a marker either, because a replay could consume it here.
        guard.use.is_retired |= is_retired
        last_command = attempt.journal.last_command
        answer = guard.evaluate(attempt)
        # Only a recorded True counts, or adding or removing a guard would change steps' keys.
        if answer and attempt.journal.last_command > last_command:
            attempt.add_to_history(name, b"true")
        return answer

    def uses(self) -> tuple[GuardUse, ...]:
        return tuple(guard.use for guard in self._guards.values())


class _Guard:
    """The state that all guards of one name share."""

    def __init__(self, use: GuardUse) -> None:
        self.use = use
        self._was_true = False
        self._old_branch: OldBranch | None = None  # set while every answer has been False
        # The number of unrecorded False answers that directly follow a command, and that command.
        self._unrecorded = self._unrecorded_after = 0

    def evaluate(self, attempt: "HandlerAttempt") -> bool:
        journal = attempt.journal
        is_replayed = journal.peek() is not None
        recorded = self._replay_marker(journal)
        if self.use.is_retired:
            if recorded is False or (recorded is None and self._old_branch is not None):
                self._reject_retirement(journal)
            answer = True
        else:
            answer = bool(recorded) if is_replayed else self._decide(attempt)
        if answer:
            self._was_true, self._old_branch = True, None
        else:
            self.use.took_old_branch = True
            if not self._was_true:
                self._old_branch = self._old_branch or OldBranch(attempt.loop, self.use.name)
                self._old_branch.enter(attempt.loop)
        return answer

    def _decide(self, attempt: "HandlerAttempt") -> bool:
        """Returns the answer beyond the journal's last command, and records it if necessary."""
        journal = attempt.journal
        if self._unrecorded_after != journal.last_command:
            self._unrecorded, self._unrecorded_after = 0, journal.last_command
        if self._old_branch is not None and not self._old_branch.can_leave(attempt.loop):
            self._unrecorded += 1
            return False
        # With no command in between, a replay would give the new marker to an earlier guard.
        for _ in range(self._unrecorded):
            self._add_marker(journal, False)
        answer = self._was_true or not journal.is_before_wake_up
        self._add_marker(journal, answer)
        return answer

    def _replay_marker(self, journal: Journal) -> bool | None:
        """Consumes the next recorded command and returns its answer, if it is this guard's."""
        if (recorded := journal.peek()) is not None:
            for answer in (True, False):
                marker = self._marker(journal.last_completion + 1, answer)
                if commands.fits(recorded, marker, is_strict=False):
                    self._add_marker(journal, answer)
                    self.use.is_recorded = True
                    return answer
        return None

    def _add_marker(self, journal: Journal, answer: bool) -> None:
        # ``record_now`` would make the attempt's history depend on when a marker was added.
        completion = journal.next_completion()
        is_new = journal.peek() is None
        journal.add(self._marker(completion, answer))
        if not answer and journal.peek() is not None:
            return  # its result was recorded, but may be queued behind any number of signals
        if is_new or journal.take_completion(completion) is None:
            journal.propose(completion, b"true", is_awaited=False)

    def _marker(self, completion: int, answer: bool) -> commands.Command:
        # The answer is part of the name, because a crash can separate a command from its result.
        return commands.run(completion, f"{'changed' if answer else 'unchanged'} {self.use.name}")

    def _reject_retirement(self, journal: Journal) -> NoReturn:
        self.use.took_old_branch = True
        journal.mismatch = JournalMismatch(
            f"{journal.headline()}\n"
            f'  recorded     the old branch of changed("{escape(self.use.name)}")\n'
            f"  now          the guard is retired   {find_user_code()}\n"
            "Remove `retired=True` and restore the old branch until such invocations have finished."
        )
        raise journal.mismatch
