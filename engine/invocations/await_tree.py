"""Await trees, which describe what a suspended invocation is waiting for.

The leaves are completions and signals. Each inner node combines its children, for example by
waiting for all of them or for the first one.

A node is either pending or has an outcome: success, failure or indeterminate. An outcome is
indeterminate if it depends on the order in which notifications arrived, which only the SDK knows.
If such an outcome matters, the invocation resumes and the SDK decides.

Protocol versions 5 and 6 send a flat list instead of a tree. The list becomes a node of type
UNKNOWN, which completes as soon as any of its leaves does.
"""

from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import TypeVar

import msgspec

from perdure.engine.tables.futures import Combinator, Future

_Leaf = TypeVar("_Leaf", int, str)
_Leaves = tuple[tuple[int, ...], tuple[int, ...], tuple[str, ...]]


class State(Enum):
    """The outcome of a completed node in an await tree."""

    SUCCESS = "success"
    FAILURE = "failure"
    # Only the SDK knows whether the node succeeded.
    INDETERMINATE = "indeterminate"


class Lookup(msgspec.Struct, frozen=True):
    """Callbacks that check whether a completion, numbered signal or named signal has arrived.

    Each returns True for a failure, False for a success, and None if nothing has arrived yet.
    """

    completion: Callable[[int], bool | None]
    signal: Callable[[int], bool | None]
    name: Callable[[str], bool | None]


class Arrival(msgspec.Struct, frozen=True):
    """A new notification, identified by its completion id, signal index or signal name."""

    failed: bool
    completion: int = -1
    signal: int = -1
    is_name: Callable[[str], bool] = lambda _: False


class _ResumeNow(Exception):
    """Raised to resume an invocation when only the SDK can tell whether the wait is over.

    This happens when the answer depends on a node whose outcome is ``State.INDETERMINATE``.
    """


_TakePending = Callable[[Future, list[State]], _Leaves]
"""Returns a node's pending leaves, and appends the outcomes of completed leaves to the list."""


def evaluate(future: Future, lookup: Lookup) -> Future | None:
    """Checks an await tree against the notifications that have arrived so far.

    Returns the part of the tree that is still pending, or None if the invocation should resume.
    """
    return _evaluate_root(future, partial(_look_up, lookup))


def evaluate_notification(pending_tree: Future, arrival: Arrival) -> Future | None:
    """Checks a pending await tree against one new notification.

    Returns the part that is still pending, or None if the invocation should resume.

    This avoids calling ``evaluate`` for each of n results, which would take O(n²) lookups.
    """
    return _evaluate_root(pending_tree, partial(_remove_arrived, arrival))


def sample(future: Future, leaves_max: int) -> tuple[Future, bool]:
    """Shrinks an await tree, so that a suspended invocation watches fewer results.

    A node that waits for all of its leaves keeps at most ``leaves_max`` of each kind: the first,
    the last, and evenly spaced ones in between. By the time those results have arrived, most of the
    others have usually arrived too.

    Returns ``(smaller_tree, resume_on_failure)``. If the flag is true, the invocation must also
    resume on any failure, because a failure outside the sample could end the wait. This way, the
    invocation may resume too early, but never too late.
    """
    sampled = _sample(future, leaves_max)
    return sampled, sampled != future and _fails_fast(future)


def depth(future: Future) -> int:
    """Returns the number of levels in an await tree, not counting the leaves."""
    deepest = 0
    level = [future]
    while level:
        deepest += 1
        level = [child for node in level for child in node.nested]
    return deepest


def node_count(future: Future) -> int:
    """Returns the size of an await tree, counting both inner nodes and leaves."""
    count = 0
    level = [future]
    while level:
        for node in level:
            count += 1 + len(node.completions) + len(node.signals) + len(node.names)
        level = [child for node in level for child in node.nested]
    return count


def is_empty(future: Future) -> bool:
    """Returns whether a node has neither leaves nor nested nodes."""
    return not (future.completions or future.signals or future.names or future.nested)


def _evaluate_root(future: Future, sift: _TakePending) -> Future | None:
    try:
        outcome = _evaluate(future, sift)
    except _ResumeNow:
        return None
    return outcome if isinstance(outcome, Future) else None


def _evaluate(node: Future, sift: _TakePending) -> Future | State:
    outcomes: list[State] = []
    completions, signals, names = sift(node, outcomes)
    nested: list[Future] = []
    for child in node.nested:
        outcome = _evaluate(child, sift)
        if isinstance(outcome, Future):
            nested.append(outcome)
        else:
            outcomes.append(outcome)
    pending_tree = Future(node.combinator, completions, signals, names, tuple(nested))
    if not outcomes and not is_empty(pending_tree):
        return pending_tree
    return _combine(node.combinator, outcomes, pending_tree)


def _combine(combinator: int, outcomes: list[State], pending_tree: Future) -> Future | State:
    is_settled = is_empty(pending_tree)
    match combinator:
        case Combinator.FIRST_COMPLETED:
            return _common_outcome(outcomes) if outcomes else pending_tree
        case Combinator.ALL_COMPLETED:
            return State.SUCCESS if is_settled else pending_tree
        case Combinator.FIRST_SUCCEEDED_OR_ALL_FAILED:
            if State.SUCCESS in outcomes:
                return State.SUCCESS
            if State.INDETERMINATE in outcomes:
                raise _ResumeNow
            return State.FAILURE if is_settled else pending_tree
        case Combinator.ALL_SUCCEEDED_OR_FIRST_FAILED:
            if State.FAILURE in outcomes:
                return State.FAILURE
            if State.INDETERMINATE in outcomes:
                raise _ResumeNow
            return State.SUCCESS if is_settled else pending_tree
        case _:
            return State.INDETERMINATE if outcomes else pending_tree


def _common_outcome(outcomes: list[State]) -> State:
    """Returns the outcome shared by all completed children, or INDETERMINATE if they differ."""
    return outcomes[0] if len(set(outcomes)) == 1 else State.INDETERMINATE


def _look_up(lookup: Lookup, node: Future, outcomes: list[State]) -> _Leaves:
    return (
        _pending(node.completions, lookup.completion, outcomes),
        _pending(node.signals, lookup.signal, outcomes),
        _pending(node.names, lookup.name, outcomes),
    )


def _remove_arrived(arrival: Arrival, node: Future, outcomes: list[State]) -> _Leaves:
    completions = _without(node.completions, arrival.completion)
    signals = _without(node.signals, arrival.signal)
    names = tuple(name for name in node.names if not arrival.is_name(name))
    pending = (completions, signals, names)
    if pending != (node.completions, node.signals, node.names):
        outcomes.append(State.FAILURE if arrival.failed else State.SUCCESS)
    return pending


def _without(leaves: tuple[int, ...], leaf: int) -> tuple[int, ...]:
    while leaf in leaves:
        index = leaves.index(leaf)
        leaves = leaves[:index] + leaves[index + 1 :]
    return leaves


def _sample(future: Future, leaves_max: int) -> Future:
    completions, signals, names = future.completions, future.signals, future.names
    if future.combinator in (Combinator.ALL_COMPLETED, Combinator.ALL_SUCCEEDED_OR_FIRST_FAILED):
        completions, signals = _spread(completions, leaves_max), _spread(signals, leaves_max)
        names = _spread(names, leaves_max)
    nested = tuple(_sample(child, leaves_max) for child in future.nested)
    return Future(future.combinator, completions, signals, names, nested)


def _fails_fast(future: Future) -> bool:
    is_own = future.combinator == Combinator.ALL_SUCCEEDED_OR_FIRST_FAILED
    return is_own or any(map(_fails_fast, future.nested))


def _spread(leaves: tuple[_Leaf, ...], count: int) -> tuple[_Leaf, ...]:
    if len(leaves) <= count:
        return leaves
    return tuple(leaves[index * (len(leaves) - 1) // (count - 1)] for index in range(count))


def _pending(
    leaves: tuple[_Leaf, ...], find: Callable[[_Leaf], bool | None], outcomes: list[State]
) -> tuple[_Leaf, ...]:
    pending: list[_Leaf] = []
    for leaf in leaves:
        failed = find(leaf)
        if failed is None:
            pending.append(leaf)
        else:
            outcomes.append(State.FAILURE if failed else State.SUCCESS)
    return tuple(pending)
