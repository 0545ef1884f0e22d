"""Describes what a suspending invocation is waiting for, as a tree of conditions.

The server resumes the invocation once the root condition is true. Resuming too early only costs an
attempt, but resuming too late would hang the invocation. Therefore only an ``asyncio.gather`` of
durable futures counts as "all of these", and everything else counts as "any of these".

A handler that waits for several tasks must be resumed for each result, even if it needs them all.
The ``mark_needed`` function shows operators that all the results are needed, without changing when
the invocation resumes.
"""

import asyncio
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from perdure.sdk.protocol import wire
from perdure.sdk.protocol.commands import CANCEL_SIGNAL
from perdure.sdk.protocol.field_numbers import (
    FUTURE_COMBINATOR_TYPE,
    FUTURE_NESTED_FUTURES,
    FUTURE_WAITING_COMPLETIONS,
    FUTURE_WAITING_NAMED_SIGNALS,
    FUTURE_WAITING_SIGNALS,
    SUSPENSION_AWAITING_ON,
)
from perdure.sdk.runtime.asyncio_internals import (
    callbacks_of,
    children_of,
    dependent_of,
    is_idle_iterator,
    is_shield_bookkeeping,
    listeners_of,
    outer_of,
    sleeper_of,
    task_of,
    waiter_of,
)
from perdure.sdk.runtime.loop import DurableFuture, forget_task

_ANY = 1  # FIRST_COMPLETED
_ALL = 4  # ALL_SUCCEEDED_OR_FIRST_FAILED, since ``gather`` raises on the first failure
_ALL_COMPLETED = 2

_Future = asyncio.Future[Any]


class Condition:
    """A condition for resuming a suspended invocation.

    The operands are completion IDs, signals and nested conditions. ``kind`` says whether one
    operand is enough or all are required.
    """

    def __init__(self, kind: int = _ANY) -> None:
        self.kind = kind
        self.completions: set[int] = set()
        self.signals: set[int | str] = set()
        self.nested: list[Condition] = []

    def add(self, future: DurableFuture[Any]) -> None:
        if future.completion is not None:
            self.completions.add(future.completion)
        elif future.signal is not None:
            self.signals.add(future.signal)

    def count_operands(self) -> int:
        return len(self.completions) + len(self.signals) + len(self.nested)

    def absorb(self, other: "Condition") -> None:
        """Flattens the tree ``other`` into this node, by adding all of its completions and signals.

        Flattening into an "any" node is safe, because the invocation can only resume earlier.
        """
        self.completions |= other.completions
        self.signals |= other.signals
        for each in other.nested:
            self.absorb(each)

    def encode(self) -> bytes:
        """Encodes the tree as a ``Future`` message, for protocol version 7."""
        nested = b"".join(wire.data(FUTURE_NESTED_FUTURES, each.encode()) for each in self.nested)
        return self.encode_flat() + nested + wire.number(FUTURE_COMBINATOR_TYPE, self.kind)

    def encode_flat(self) -> bytes:
        """Encodes this node's own completions and signals, without its kind or nested conditions.

        Before protocol version 7, a suspension message consists of just these fields.
        """
        numbers = sorted(signal for signal in self.signals if isinstance(signal, int))
        names = sorted(signal for signal in self.signals if isinstance(signal, str))
        return (
            wire.numbers(FUTURE_WAITING_COMPLETIONS, sorted(self.completions))
            + wire.numbers(FUTURE_WAITING_SIGNALS, numbers)
            + b"".join(wire.data(FUTURE_WAITING_NAMED_SIGNALS, name.encode()) for name in names)
        )


def find_condition(
    tasks: Iterable["asyncio.Task[Any]"],
    wakers: Iterable[int],
    completions: Iterable[int],
    signals: Iterable[int | str],
) -> Condition:
    """Builds the condition for resuming an invocation, based on what ``tasks`` are awaiting.

    The condition is met as soon as any task could continue, or the invocation is cancelled. A task
    may be waiting for something opaque, such as a lock. In that case, any of ``completions`` or
    ``signals`` meets the condition.

    Args:
        wakers: The IDs of completions that always resume the invocation. Examples are timers and
            the announcements of ``once`` steps (see ``StepTable.announce``).
        completions: The IDs of all outstanding completions.
        signals: All signals that are being awaited.
    """
    top = Condition(_ANY)
    top.completions.update(wakers)
    top.signals.add(CANCEL_SIGNAL)
    waiters = map(waiter_of, tasks)
    if not all(_add(top, waiter) for waiter in waiters if waiter is not None):
        top.completions.update(completions)
        top.signals.update(signals)
    return top


def mark_needed(
    top: Condition,
    main: _Future,
    results: Mapping[int, Any],
    timers: Mapping[asyncio.TimerHandle, int],
    signals: Mapping[int | str, Iterable[_Future]],
) -> None:
    """Rearranges the condition ``top`` to show operators which results the handler needs.

    If several results are needed, they are moved to a new "any" node inside two nested "all" nodes.
    Each "all" node has a single operand, so the condition's meaning doesn't change. The admin API
    recognizes this shape, and reports it as "all of".

    Args:
        main: The handler's task.
        results: The callback of each outstanding completion.
        timers: The completion ID of each timer.
        signals: The futures of each awaited signal.
    """
    futures = {
        completion: future_of(completion, receiver) for completion, receiver in results.items()
    }
    futures |= {completion: sleeper_of(timer) for timer, completion in timers.items()}
    leaves = [each for each in futures.values() if isinstance(each, asyncio.Future)]
    needed = _find_needed(main, [*leaves, *(each for queue in signals.values() for each in queue)])

    def split(node: Condition) -> Condition:
        part = Condition(_ANY)
        part.completions = {each for each in node.completions if id(futures.get(each)) in needed}
        part.signals = {
            each for each in node.signals if not needed.isdisjoint(map(id, signals.get(each, ())))
        }
        part.nested = [each for each in node.nested if split(each).count_operands()]
        return part

    group = split(top)
    if group.count_operands() < 2:
        return
    top.completions -= group.completions
    top.signals -= group.signals
    inner, outer = Condition(_ALL_COMPLETED), Condition(_ALL_COMPLETED)
    inner.nested, outer.nested = [group], [inner]
    moved = set(group.nested)
    top.nested = [*(each for each in top.nested if each not in moved), outer]


def encode_suspension(condition: Condition, version: int) -> bytes:
    """Encodes a suspension message. Versions before 7 only support a flat "any" condition."""
    if version >= 7:
        return wire.data(SUSPENSION_AWAITING_ON, condition.encode())
    flat = Condition(_ANY)
    flat.absorb(condition)
    return flat.encode_flat()


def is_awaited(future: "asyncio.Future[Any]") -> bool:
    """Returns whether a future is awaited, directly or through ``gather`` or ``shield``."""
    for callback in callbacks_of(future):
        outer = outer_of(callback)
        if outer is None or outer.done() or is_awaited(outer):
            return True
    return False


def find_unattended(future: _Future) -> _Future | None:
    """Returns the end of the chain of tasks, ``gather`` and ``shield`` calls that await a future.

    That is ``future`` itself if nothing awaits it. Returns None if the chain branches, or leads to
    any other callback, such as that of ``asyncio.wait``. An idle ``as_completed`` doesn't count.
    """
    visited = set[int]()  # deadlocked tasks may be awaiting each other
    while id(future) not in visited:
        visited.add(id(future))
        dependents = list[_Future]()
        for callback in callbacks_of(future):
            if _is_passive(callback):
                continue
            task = task_of(callback)
            dependent = task if task is not None else outer_of(callback)
            if dependent is None or dependents:
                return None
            if not dependent.done():
                dependents.append(dependent)
        if not dependents:
            return future
        future = dependents[0]
    return None


def find_listeners(future: _Future) -> list[_Future]:
    """Returns the unfinished futures that a future may wake, even as one side of a race."""
    listeners = (each for callback in callbacks_of(future) for each in listeners_of(callback))
    return [each for each in listeners if not each.done()]


def walk_listeners(future: _Future) -> Iterator[_Future]:
    """Yields a future, and everything that is waiting for it, however indirectly."""
    pending, seen = [future], {id(future)}
    for each in pending:
        yield each
        for listener in find_listeners(each):
            if id(listener) not in seen:
                seen.add(id(listener))
                pending.append(listener)


def has_lost_race(future: _Future) -> bool:
    """Returns whether ``wait``, ``shield`` or ``as_completed`` has moved on without a future.

    Replays depend on the answer; see ``remaining_tasks``.
    """
    return getattr(future, "_has_lost_race", False) or any(
        map(is_idle_iterator, callbacks_of(future))
    )


def future_of(completion: int, receiver: Any) -> object:
    """Returns the future that is waiting for a completion.

    ``receiver`` is the completion's callback. Returns None unless the callback is a bound method of
    that future, possibly wrapped in a ``partial``.
    """
    future = getattr(getattr(receiver, "func", receiver), "__self__", None)
    return future if getattr(future, "completion", None) == completion else None


def _is_passive(callback: object) -> bool:
    """Returns whether a done callback won't pass the result on to the handler."""
    is_ours = callback is forget_task
    return is_ours or is_shield_bookkeeping(callback) or is_idle_iterator(callback)


def _add(top: Condition, future: "asyncio.Future[Any]") -> bool:
    """Extends the condition ``top`` with whatever ``future`` is waiting for.

    Returns False if the future is opaque, such as a lock's future.
    """
    if future.done() or isinstance(future, asyncio.Task):
        return True  # the other task is examined separately
    if isinstance(future, DurableFuture):
        top.add(future)
        return True
    if not children_of(future):
        return False
    group = _all_of(future)
    if group is not None:
        top.nested.append(group)
        return True
    return all(_add(top, child) for child in children_of(future))


def _all_of(gathering: _Future) -> Condition | None:
    """Builds an "all" condition from the unfinished children of an ``asyncio.gather``.

    Returns None if the handler may have to resume before every child is done. This happens if a
    child is also awaited elsewhere, or is neither a durable future nor a nested ``gather``.
    """
    group = Condition(_ALL)
    for child in children_of(gathering):
        if child.done():
            continue
        if len(callbacks_of(child)) != 1:
            return None  # something else waits for it, too
        if isinstance(child, DurableFuture):
            group.add(child)
        elif children_of(child) and (nested := _all_of(child)) is not None:
            group.nested.append(nested)
        else:
            return None
    return group


def _find_needed(main: _Future, futures: Iterable[_Future]) -> set[int]:
    """Returns the ``id()`` of every future that the task ``main`` depends on.

    The search works up from ``futures``, because dependencies are only visible in the callbacks of
    the awaited futures.
    """
    inputs: dict[int, list[_Future]] = {}
    pending = list(futures)
    for future in pending:
        for dependent in _dependents(future):
            if id(dependent) not in inputs:
                pending.append(dependent)
            inputs.setdefault(id(dependent), []).append(future)
    needed = [main]
    for future in needed:
        needed += inputs.pop(id(future), ())
    return set(map(id, needed))


def _dependents(future: _Future) -> Iterator[_Future]:
    """Yields the unfinished futures and tasks that need ``future`` in order to succeed."""
    for callback in callbacks_of(future):
        dependent = dependent_of(callback)
        if isinstance(dependent, asyncio.Future) and not dependent.done():
            yield dependent
