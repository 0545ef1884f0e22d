"""Repeats a retryable error in replays, if a cancellation has made sagas compensate after it.

A handler that keeps failing never reaches the ``await`` that would deliver its cancellation, so its
sagas take the cancellation as the error propagates. If the error is transient or has been fixed, a
replay would run past that point, and no longer match the recorded compensations.

The journal therefore records which scope the error left: a saga's block, or a task. A replay that
doesn't meet the error is interrupted where it departs from the journal, and unwinds to that scope.
"""

import asyncio
from collections.abc import Container
from typing import NamedTuple

from perdure.proto.runs import SAGA_CANCELLED
from perdure.sdk.protocol import commands, wire
from perdure.sdk.protocol.commands import CANCEL_SIGNAL, Command
from perdure.sdk.runtime.asyncio_internals import error_of, make_failed
from perdure.sdk.runtime.causes import drop_failure, find_result
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.sagas.scopes import Scope, ScopeTree, Task

_NAME = SAGA_CANCELLED.encode()


class EarlierAttemptFailed(Exception):
    """Takes the place of an error that a task raised in an earlier attempt."""


class _Fault(NamedTuple):
    """The value of the journal entry."""

    scope_number: int
    undo_count: int
    # Scopes with a higher number exist only in a replay that has run past the error.
    last_scope_number: int
    cancels_seen: int


class CancelledFaults:
    """Records and replays the retryable errors of one attempt that meet a cancellation."""

    def __init__(
        self, attempt: HandlerAttempt, tree: ScopeTree, cleanups: Container[Scope]
    ) -> None:
        self._attempt = attempt
        self._tree = tree
        self._cleanups = cleanups
        self._discarded: set[Scope] = set()
        self._is_unwinding = False
        self._failed_tasks: list[Task] = []

    def record(self, scope: Scope, undo_count: int = 0) -> bool:
        """Records or replays an error. Returns False if the journal continues without the entry."""
        # A block has already taken the signal that its error preceded.
        seen = self._attempt.cancellation.seen - bool(undo_count)
        value = b"%d %d %d %d" % _Fault(scope.number, undo_count, self._tree.last_number, seen)
        self._discarded.clear()
        self._is_unwinding = False
        return self._attempt.record_if_new(SAGA_CANCELLED, lambda: value) is not None

    def find_undo_count(self, scope: Scope) -> int | None:
        """Returns how many compensations a scope had, if its error is the next entry."""
        fault = self._read(self._attempt.journal.peek())
        return fault.undo_count if fault and fault.scope_number == scope.number else None

    def is_discarded(self, block: Scope) -> bool:
        """Returns whether an interrupted block had nothing to compensate when the error arose."""
        return block in self._discarded

    def end_task(self, task: Task, *, has_open_sagas: bool) -> bool:
        """Records a task's error, or gives it the recorded one. Returns whether it did either."""
        journal, scope = self._attempt.journal, self._tree.scope_of(task)
        if self._attempt.is_over or journal.mismatch is not None:
            return False
        if self.find_undo_count(scope) is not None:
            if not self._is_retryable(error_of(task)):
                drop_failure(task)
                text = "this task failed after the invocation was cancelled"
                make_failed(task, EarlierAttemptFailed(text))
        elif not (has_open_sagas and self._is_retryable(error_of(task)) and journal.has_cancel()):
            return False
        if is_recorded := self.record(scope):
            self._failed_tasks.append(task)
        return is_recorded

    def is_recorded(self, error: BaseException) -> bool:
        """Returns whether every replay will raise an error, so that a retry would be pointless."""
        if any(error_of(task) is error for task in self._failed_tasks):
            return True
        inner = error.exceptions if isinstance(error, ExceptionGroup) else ()
        retryable = [*filter(self._is_retryable, inner)]
        return bool(retryable) and all(map(self.is_recorded, retryable))

    def on_mismatch(self, recorded: Command) -> None:
        """Raises ``CancelledError`` if a replay has made a command instead of meeting the error."""
        attempt = self._attempt
        if (fault := self._read(recorded)) and self._unwind(attempt.loop.running_task, fault):
            for completion in attempt.journal.put_back_command(recorded):
                attempt.forget_result(completion)
            raise asyncio.CancelledError

    def on_idle(self) -> None:
        """Cancels a task that is waiting without a command, although its error is overdue.

        The error preceded the cancel signal, so it is overdue once that signal is next.
        """
        journal = self._attempt.journal
        if self._is_unwinding or (fault := self._read(journal.peek())) is None:
            return
        is_cancel_next = journal.notifications[0].signal == CANCEL_SIGNAL
        if is_cancel_next and self._attempt.cancellation.seen == fault.cancels_seen:
            for task in [*self._attempt.loop.tasks.values()]:
                if (scope := self._unwind(task, fault)) is not None and scope.task is task:
                    task.cancel()

    def _unwind(self, task: Task | None, fault: _Fault) -> Scope | None:
        """Discards a task's scopes below the one that the error left, and returns that scope."""
        scopes = [*self._tree.innermost(task).lineage()]
        left = next((each for each in scopes if each.number == fault.scope_number), None)
        if left is None:
            return None
        inner = scopes[: scopes.index(left)]
        for each in inner:
            has_ended = each.task is left.task or each.number > fault.last_scope_number
            if not has_ended or each in self._cleanups:
                return None
        self._discarded.update(inner)
        self._is_unwinding = True
        return left

    def _is_retryable(self, error: BaseException | None) -> bool:
        final = self._attempt.handler.final if self._attempt.handler is not None else ()
        return isinstance(error, Exception) and find_result(error, final, is_replayed=True) is None

    def _read(self, recorded: Command | None) -> _Fault | None:
        if recorded is None or _NAME not in recorded.payload:
            return None
        completion = commands.read_completion(recorded)
        if not commands.fits(recorded, commands.run(completion, SAGA_CANCELLED), is_strict=False):
            return None
        for each in self._attempt.journal.notifications:
            if each.completion == completion:
                return _Fault(*map(int, wire.read_value(each.content).split()))
        return None
