"""Makes each saga a scope, whose compensations follow its work and precede the handler's end.

- A saga stops the work of its block before it compensates.
- From then on, only a timeout or a second cancel signal can cancel its task.
- When a handler ends, its open sagas are cancelled, and the invocation waits for them.

Releases before 0.8.0 did none of this, so every departure from their behaviour checks ``applies``.
"""

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager, suppress

import msgspec

from perdure.proto.frames import MessageType
from perdure.proto.runs import SAGA_SCOPE, SAGA_SHIELDED
from perdure.sdk.errors import JournalMismatch, TerminalError
from perdure.sdk.protocol.commands import Command, as_compensation
from perdure.sdk.runtime.asyncio_internals import CancelOrigin, error_of, has_pending_cancel
from perdure.sdk.runtime.handler_attempt import (
    HandlerAttempt,
    is_in_handler,
    running_handler_attempt,
)
from perdure.sdk.runtime.sagas.abandoned_sagas import AbandonedSagas, Operation
from perdure.sdk.runtime.sagas.anyio_scopes import shield_from_anyio
from perdure.sdk.runtime.sagas.cancelled_faults import CancelledFaults
from perdure.sdk.runtime.sagas.group_faults import GroupFaults
from perdure.sdk.runtime.sagas.saga_reports import SagaReports
from perdure.sdk.runtime.sagas.scopes import Scope, ScopeTree, Task


class _Cleanup(msgspec.Struct, eq=False):
    """A saga that is stopping its work or compensating."""

    block: Scope
    first_command: int  # of the block
    scope: Scope  # owns the work of the compensations
    is_task_ending: bool  # the saga is reacting to its task's cancellation
    children: set[int] = set()  # the numbers of the compensations' tasks that have ended
    # The compensations' own task groups, each with the task's ``cancelling()`` count on entry.
    groups: dict[asyncio.TaskGroup, int] = {}


class SagaScopes:
    """The sagas of one attempt. It is created when the handler enters its first saga."""

    def __init__(self, attempt: HandlerAttempt) -> None:
        self.tree = ScopeTree(attempt)
        self.reports = SagaReports(attempt)
        self.group_faults = GroupFaults(attempt)
        self.abandoned = AbandonedSagas(attempt.journal, self.reports)
        self.is_delaying_end = False
        self.has_taken_cancel = False  # a cancellation replaces the handler's retryable error
        self._attempt = attempt
        self._is_recorded = False
        self._blocks: dict[Scope, int] = {}  # with their tasks' cancellation counts on entry
        self._cleanups: dict[Scope, _Cleanup] = {}  # by the scope of the compensations
        self._deferred: dict[Task, list[CancelOrigin]] = {}
        self._deferred_groups: set[asyncio.TaskGroup] = set()  # their ``cancel`` was held back
        self._released: list[Task] = []  # their deferred cancellations may be due
        self._interrupted: dict[Scope, None] = {}  # a second signal has yet to reach them
        self._faults: list[tuple[Task, Exception]] = []
        self._awaited: list[Scope] = []  # the blocks that delay the handler's end
        self.cancelled_faults = CancelledFaults(attempt, self.tree, self._cleanups)
        attempt.journal.before_mismatch = _before_mismatch
        if attempt.start.capabilities.tracks_sagas:  # in case the run ends without an Output
            attempt.journal.send(MessageType.SAGA_OPENED)

    def applies(self) -> bool:
        """Returns False if an earlier release has recorded what happens next.

        Otherwise, this records in the journal that the rules apply from here on.
        """
        if self._attempt.is_over:
            return False
        if not self._is_recorded:
            self._is_recorded = bool(self._attempt.record_if_new(SAGA_SCOPE, lambda: b"true"))
        return self._is_recorded

    # --- A saga's block ---------------------------------------------------------------------------

    def enter(self, task: Task) -> Scope:
        block = self.tree.open(task)
        self._blocks[block] = task.cancellations
        return block

    def leave(self, block: Scope) -> None:
        self._blocks.pop(block, None)
        self.tree.close(block)

    def find_outermost_block(self) -> Scope | None:
        """Returns the outermost block that owns what the running code starts, if there is one.

        A saga's compensations don't count as part of its own block.
        """
        scopes = [*self.tree.innermost(self._attempt.loop.running_task).lineage()]
        ended = [self._cleanups[each].block for each in scopes if each in self._cleanups]
        blocks = (each for each in reversed(scopes) if each in self._blocks and each not in ended)
        return next(blocks, None)

    def needs_stop(self, block: Scope) -> bool:
        """Returns whether a saga has to await ``stop`` before it compensates."""
        return bool(block.work or has_pending_cancel(block.task)) and self.applies()

    async def stop(self, block: Scope) -> None:
        """Cancels the work of a block, and waits for it to end."""
        self.tree.stop(block)
        if block.task is not None and has_pending_cancel(block.task):
            # asyncio would raise this pending cancellation in the first compensation.
            with suppress(asyncio.CancelledError):
                await asyncio.sleep(0)
            renewal = CancelOrigin(is_local=True, is_renewal=True)
            self._deferred.setdefault(block.task, []).append(renewal)
        if block.work:
            block.emptied = self._attempt.loop.create_future()
            await block.emptied
        self._raise_lost_fault()

    def on_cancelled_fault(self, block: Scope, undo_count: int) -> None:
        """Records that a saga compensates for a cancellation, in place of a retryable error."""
        # The entry implies the rules, so that the tasks that only a replay starts are stopped too.
        self._is_recorded |= self.cancelled_faults.record(block, undo_count)

    def abandon(self, block: Scope, error: Exception, compensation: Operation) -> None:
        """Notes a saga that a retryable error has left without running its compensations."""
        self.abandoned.add(compensation)
        self._attempt.journal.note_error(error)
        if self._is_cancelled(block):
            self.on_fault(block, error)

    def on_fault(self, block: Scope, error: Exception) -> None:
        """Notes a retryable error that has kept a failed or cancelled saga from compensating."""
        if block.task is not None:
            self._faults.append((block.task, error))

    def _is_cancelled(self, block: Scope) -> bool:
        return block.task is not None and block.task.cancellations > self._blocks[block]

    def _raise_lost_fault(self) -> None:
        """Fails the attempt if such an error has ended a task, which nothing may be awaiting."""
        for task, error in self._faults:
            if task.done() and error_of(task) is error and self.applies():
                task.exception()  # so that asyncio doesn't log it too
                self._attempt.abort(error)

    # --- Protecting compensations -----------------------------------------------------------------

    def mark(self, command: Command) -> Command:
        """Marks a step, call or send if the running code is part of a compensation."""
        if self._cleanups:
            for scope in self.tree.innermost(self._attempt.loop.running_task).lineage():
                if scope in self._cleanups:
                    return as_compensation(command, self._cleanups[scope].first_command)
        return command

    @contextmanager
    def protect(self, block: Scope, first_command: int, error: BaseException) -> Iterator[None]:
        """Defers the cancellation of the invocation, and of the task that runs ``block``."""
        attempt, task = self._attempt, block.task
        assert task is not None, "the block is open"
        is_task_ending = isinstance(error, asyncio.CancelledError) and self._is_cancelled(block)
        scope = self.tree.open(task)
        self._cleanups[scope] = _Cleanup(block, first_command, scope, is_task_ending)
        attempt.cancellation.raise_shield()
        was_protected, task.is_protected = task.is_protected, True
        try:
            with shield_from_anyio(task, self._record_shield):
                yield
        finally:
            task.is_protected = was_protected
            del self._cleanups[scope]
            self.tree.close(scope, is_detached=True)
            self._released.append(task)
            if attempt.cancellation.lower_shield():
                attempt.journal.put_back_cancel()

    def _record_shield(self) -> bool:
        """Returns False if an earlier release has recorded an unshielded compensation here."""
        attempt = self._attempt
        return not attempt.is_over and bool(attempt.record_if_new(SAGA_SHIELDED, lambda: b"true"))

    def defer_cancel(self, task: Task, origin: CancelOrigin) -> bool:
        """Holds back a task's cancellation if it is compensating, and returns whether it did."""
        tasks = (block.task for block in self._blocks)
        if isinstance(origin.error, Exception) and not all(map(origin.spares, tasks)):
            self.group_faults.on_abort(origin.error)
        if (cleanup := self._find_cleanup(task)) is None:
            if not origin.is_local:
                self._deferred.pop(task, None)  # this cancellation takes their place
            return False
        if cleanup.scope in self._interrupted:
            del self._interrupted[cleanup.scope]
            return False
        # A compensation may use a task group of its own, which has to work as usual.
        is_internal = (origin.is_group_cancel and origin.group in cleanup.groups) or (
            origin.failed_child is not None and hash(origin.failed_child) in cleanup.children
        )
        if origin.is_timeout or is_internal or not self.applies():
            return False
        if origin.is_group_cancel:
            self._deferred_groups.add(origin.group)
        if origin.is_group_cancel or not cleanup.is_task_ending:
            self._deferred.setdefault(task, []).append(origin)
        return True

    def enter_group(self, group: asyncio.TaskGroup) -> None:
        """Notes a task group that the running task enters, if the task is compensating."""
        task = self._attempt.loop.running_task
        if task is not None and (cleanup := self._find_cleanup(task)) is not None:
            cleanup.groups[group] = task.cancelling()

    def uncancel(self, task: Task, group: asyncio.TaskGroup) -> int:
        """Withdraws a group's cancellation of its task, and returns how many others concern it.

        The group suppresses ``CancelledError`` if there are none.
        """
        if group in self._deferred_groups:  # the task has never counted it
            self._deferred_groups.remove(group)
        else:
            asyncio.Task.uncancel(task)
        # The cancellation that a saga is reacting to must not end its compensations.
        cleanup = self._find_cleanup(task)
        earlier = cleanup.groups.get(group, 0) if cleanup is not None else 0
        return max(0, task.cancelling() - earlier)

    def interrupt(self) -> None:
        """Lifts the protection of the running compensations, because of a second cancel signal."""
        self._interrupted = dict.fromkeys(self._cleanups)
        if self.is_delaying_end:  # a block may have ignored its cancellation
            for task in dict.fromkeys(block.task for block in self._awaited):
                if task is not None and self._find_cleanup(task) is None:
                    task.cancel()

    def end_task(self, task: Task) -> None:
        self._is_recorded |= self.cancelled_faults.end_task(task, has_open_sagas=bool(self._blocks))
        for scope in self.tree.owner_of(task).lineage():
            if scope in self._cleanups:
                self._cleanups[scope].children.add(hash(task))
        for scope in self.tree.end_task(task):
            self._blocks.pop(scope, None)  # a generator may have left it open
        self._deferred.pop(task, None)

    def _find_cleanup(self, task: Task) -> _Cleanup | None:
        scopes = (each for each in self.tree.innermost(task).lineage() if each.task is task)
        return next((self._cleanups[each] for each in scopes if each in self._cleanups), None)

    # --- When all tasks are waiting ---------------------------------------------------------------

    def on_idle(self, main: asyncio.Task[bytes]) -> None:
        """Delivers the cancellations that are due, and updates ``is_delaying_end``."""
        self.tree.release_shared_calls()
        self.cancelled_faults.on_idle()
        for scope in [*self._interrupted]:
            if scope in self._interrupted and scope.task is not None and self.applies():
                scope.task.cancel()
        self._interrupted.clear()
        released, self._released = self._released, []
        for task in released:
            self._deliver_group_cancels(task)
            if self._find_cleanup(task) is None:
                self._deliver_deferred(task)
        if main.done() and self._attempt.loop.is_idle:
            self.is_delaying_end = self._wind_down(main)

    def _deliver_group_cancels(self, task: Task) -> None:
        """Delivers each deferred ``TaskGroup.cancel`` separately, as each group will uncancel."""
        cleanup, origins = self._find_cleanup(task), self._deferred.get(task, [])
        for origin in [each for each in origins if each.is_group_cancel]:
            if not origin.is_obsolete(task) and (cleanup is None or origin.group in cleanup.groups):
                origins.remove(origin)
                self._deferred_groups.remove(origin.group)
                task.cancel_now(origin)

    def _deliver_deferred(self, task: Task) -> None:
        origins = [each for each in self._deferred.pop(task, ()) if not each.is_obsolete(task)]
        if origins:
            if all(each.is_renewal for each in origins):
                asyncio.Task.uncancel(task)  # it has been counted already
            task.cancel_now(CancelOrigin(is_local=all(each.is_local for each in origins)))

    def _wind_down(self, main: asyncio.Task[bytes]) -> bool:
        """Cancels the tasks of a handler that has ended. Returns whether to wait for any saga."""
        error = error_of(main)
        if not (isinstance(error, TerminalError | None) or self._take_cancel(error)):
            return False  # the next attempt continues the sagas
        self._raise_lost_fault()
        while self._awaited and not self._awaited[-1].is_open:
            self._awaited.pop()
        if self._awaited:
            return True
        is_ending = self._attempt.run.next_declaration is None  # it doesn't continue as new
        compensating = {cleanup.block for cleanup in self._cleanups.values()}
        blocks = [
            block
            for block in self._blocks
            if is_ending or block in compensating or self._is_cancelled(block)
        ]
        if not blocks:
            return not self._attempt.loop.is_idle  # cancelled tasks may have yet to unwind
        if not self.applies():
            return False
        self._awaited = blocks
        # A successful handler's other work is left alone if no saga needs to be cancelled.
        if is_ending and (
            error is not None or main.cancelled() or not compensating.issuperset(blocks)
        ):
            # If only the sagas were cancelled, a task group around one would seem to succeed.
            self.tree.stop(self.tree.root)
            for block in blocks:
                self.tree.unshield(block)
        return True

    @property
    def may_take_cancel(self) -> bool:
        """True if a cancellation may replace the handler's retryable error, or already has."""
        return self.has_taken_cancel or self._attempt.journal.has_cancel()

    def _take_cancel(self, error: BaseException) -> bool:
        """Returns whether the handler was cancelled while it kept failing with a retryable error.

        Such a handler never receives the cancellation, and the server would end the invocation
        without letting the sagas of its other tasks compensate, or reporting the abandoned ones.
        """
        if self.has_taken_cancel or isinstance(error, JournalMismatch):
            return self.has_taken_cancel
        attempt, is_recorded = self._attempt, self.cancelled_faults.is_recorded(error)
        is_needed = self._blocks or is_recorded or self.abandoned.needs_report
        if is_needed and (attempt.take_cancel() or is_recorded):
            self.has_taken_cancel = self.applies()
            if self._blocks or not is_recorded:
                self._faults.clear()  # there will be no attempt with a fix
            if self.has_taken_cancel and not (self._blocks or is_recorded):
                self.tree.stop(self.tree.root)
        return self.has_taken_cancel


def _before_mismatch(recorded: Command) -> None:
    # A bound method would keep the journal in a reference cycle.
    if is_in_handler() and (sagas := running_handler_attempt().loop.sagas) is not None:
        sagas.cancelled_faults.on_mismatch(recorded)
