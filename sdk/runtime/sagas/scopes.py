"""Tracks who owns each unfinished step, call and task, so that a saga can stop its own work.

Scopes form a tree, like trio's nurseries. Every task has one, as does a saga's block. New work
belongs to the innermost scope of the task that starts it, and passes to the parent when that scope
closes. Stopping a scope cancels only what it owns directly. A cancelled task can therefore clean up
undisturbed, and whatever it leaves behind is cancelled when it ends.

Tracking adds no futures or callbacks to the event loop. Those would change the order in which tasks
run, on which recorded journals depend.
"""

import asyncio
from collections.abc import Iterator
from typing import Any

from perdure.sdk.own_log import log as _log
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.loop import DurableFuture, DurableTask, mark_shielded

Task = DurableTask[Any]
Work = DurableFuture[Any] | Task

# A cancelled call's cleanup may need the lock that its caller holds, so that wait has a limit.
_LOCKED_WAIT_MINUTES = 10


class Scope:
    """The unfinished work of a task, of a saga's block, or of its compensations."""

    def __init__(self, parent: "Scope | None", task: Task | None, number: int) -> None:
        self.parent = parent  # None only for the root, which never closes
        self.task = task
        self.number = number  # the same in every replay
        self.work: dict[Work, None] = {}
        self.is_open = True
        self.is_stopping = False
        self.emptied: asyncio.Future[None] | None = None

    def lineage(self) -> Iterator["Scope"]:
        """Yields the open scopes from this one up to the root."""
        scope: Scope | None = self
        while scope is not None:
            # Unlink closed scopes, or tasks that start their successors would form a long chain.
            while scope.parent is not None and not scope.parent.is_open:
                scope.parent = scope.parent.parent
            if scope.is_open:
                yield scope
            scope = scope.parent

    def remove(self, work: Work) -> None:
        self.work.pop(work, None)
        if not self.work and self.emptied is not None and not self.emptied.done():
            self.emptied.set_result(None)


class ScopeTree:
    """The scopes of one attempt. The root owns the tasks that no other scope does."""

    def __init__(self, attempt: HandlerAttempt) -> None:
        self.root = Scope(parent=None, task=None, number=0)
        self.last_number = 0
        self._attempt = attempt
        self._stacks: dict[Task, list[Scope]] = {}  # each task's open scopes, outermost first
        self._commands: dict[int, tuple[DurableFuture[Any], Scope]] = {}  # by completion ID
        self._calls: dict[str, set[DurableFuture[Any]]] = {}  # by callee
        self._withdrawn: dict[str, list[int]] = {}  # the calls that scopes await, by callee
        self._changed_callees: dict[str, None] = {}
        self._limits: dict[int, asyncio.TimerHandle] = {}  # by the completion ID of the call
        for future in attempt.find_futures():
            if isinstance(future, DurableFuture) and future.is_call:
                self.add_command(future, self.root)
                self.add_callee(future)
        tasks = attempt.loop.tasks
        for task in tasks.values():
            self.add_task(task, tasks.get(task.creator))

    def innermost(self, task: Task | None) -> Scope:
        """Returns the scope that owns whatever ``task`` starts next."""
        return self._stacks[task][-1] if task is not None and task in self._stacks else self.root

    def open(self, task: Task) -> Scope:
        self.last_number += 1
        scope = Scope(self.innermost(task), task, self.last_number)
        self._stacks[task].append(scope)
        return scope

    def close(self, scope: Scope, *, is_detached: bool = False) -> None:
        """Passes a scope's work to its parent or, if ``is_detached`` is true, to the root."""
        if not scope.is_open:
            return
        assert scope.task is not None, "the root never closes"
        self._stacks[scope.task].remove(scope)
        if is_detached:
            scope.parent = self.root
        work, scope.work, scope.is_open, scope.task = [*scope.work], {}, False, None
        self._give(next(scope.lineage()), work)

    def add_task(self, task: Task, creator: Task | None) -> None:
        owner = self.innermost(creator)
        self.last_number += 1
        self._stacks[task] = [Scope(owner, task, self.last_number)]
        owner.work[task] = None

    def end_task(self, task: Task) -> list[Scope]:
        """Closes and returns the scopes of a task that has ended."""
        scopes, owner = self._stacks[task][::-1], self.owner_of(task)
        for scope in scopes:
            self.close(scope, is_detached=task.is_shielded)
        del self._stacks[task]
        owner.remove(task)
        return scopes

    def scope_of(self, task: Task) -> Scope:
        return self._stacks[task][0]

    def owner_of(self, task: Task) -> Scope:
        parent = self._stacks[task][0].parent
        assert parent is not None
        return next(parent.lineage())

    def add_command(self, future: DurableFuture[Any], owner: Scope | None = None) -> None:
        """Registers a step or call, by default as the work of the running task."""
        assert future.completion is not None
        owner = owner or self.innermost(self._attempt.loop.running_task)
        self._commands[future.completion] = future, owner
        owner.work[future] = None

    def end_command(self, completion: int) -> None:
        """Forgets a step or call whose result has arrived, or a step that was cancelled.

        A cancelled step needs no tracking, because the attempt neither starts nor sends anything
        until it has stopped.
        """
        if completion in self._limits:
            self._limits.pop(completion).cancel()
        if completion in self._commands:
            future, scope = self._commands.pop(completion)
            next(scope.lineage()).remove(future)
            if future.callee is not None:
                self._calls[future.callee].remove(future)
                if not self._calls[future.callee]:
                    del self._calls[future.callee]
                    self._withdrawn.pop(future.callee, None)

    def add_callee(self, call: DurableFuture[Any]) -> None:
        """Notes which invocation a call has reached, and whether a scope is waiting for it."""
        if call.callee is None or call.completion is None or call.completion not in self._commands:
            return
        self._calls.setdefault(call.callee, set()).add(call)
        owner = next(self._commands[call.completion][1].lineage())
        if call.cancelled() and owner.is_stopping:
            self._withdrawn.setdefault(call.callee, []).append(call.completion)
        self._changed_callees[call.callee] = None

    def release_shared_calls(self) -> None:
        """Stops waiting for cancelled calls whose callee continues for another call of the handler.

        If the other call comes from elsewhere, the server completes the cancelled call instead.
        """
        callees, self._changed_callees = self._changed_callees, {}
        for callee in callees:
            if callee in self._withdrawn and not all(each.done() for each in self._calls[callee]):
                for completion in self._withdrawn.pop(callee):
                    self._attempt.forget_result(completion)
                    self.end_command(completion)

    def stop(self, scope: Scope) -> None:
        """Cancels the work that a scope owns, and any that it inherits later."""
        scope.is_stopping = True
        self._give(scope, [*scope.work])

    def unshield(self, scope: Scope) -> None:
        """Lets the stopping root's cancellation reach ``scope``, even through shielded tasks."""
        for task in [each.task for each in scope.lineage()]:
            if task is not None and task.is_shielded:
                task.is_shielded = False
                self._give(self.owner_of(task), [task])

    def _give(self, scope: Scope, work: list[Work]) -> None:
        scope.work.update(dict.fromkeys(work))
        if not scope.is_stopping or self._attempt.is_over:
            return
        for each in work:
            if each.is_shielded and scope is not self.root:
                mark_shielded(each)  # by now, a task may be awaiting something else
        for each in work:
            if isinstance(each, DurableTask):
                self._stop_task(scope, each)
            elif scope is not self.root:
                self._stop_command(scope, each)

    def _stop_task(self, scope: Scope, task: Task) -> None:
        if task.is_shielded:
            scope.remove(task)
            self._stacks[task][0].parent = self.root
            self.root.work[task] = None
        elif not task.cancellations:  # a second one would interrupt its cleanup
            task.cancel()

    def _stop_command(self, scope: Scope, future: DurableFuture[Any]) -> None:
        assert future.completion is not None
        if not future.is_shielded:
            future.cancel()
        if future.is_call and future.cancelled():
            # The callee's result marks the end of its cleanup, so it must end a suspension.
            self._attempt.listen(future.completion, lambda _: None)
            self.add_callee(future)
            if self._attempt.holds_lock and future.completion not in self._limits:
                self._limits[future.completion] = self._attempt.loop.call_later(
                    _LOCKED_WAIT_MINUTES * 60, self._give_up, future.completion
                )
        elif future.is_call:
            scope.remove(future)

    def _give_up(self, completion: int) -> None:
        attempt = self._attempt
        if attempt.runs_steps and attempt.journal.peek() is None:
            _log.warning(
                "a saga in %s has stopped waiting for the cancelled call %s after %d minutes, to "
                "avoid a deadlock on its object's lock. If the call's cleanup calls this object, "
                "use `send` there. Otherwise, check that the call didn't take effect after it was "
                "compensated",
                attempt.description,
                self._commands[completion][0].callee,
                _LOCKED_WAIT_MINUTES,
            )
        attempt.forget_result(completion)
        self.end_command(completion)
