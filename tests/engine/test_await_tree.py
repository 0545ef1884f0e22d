"""The evaluation of await trees, compared with a simple implementation of the definition."""

from collections.abc import Mapping

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.engine.engine_harness import any_of, tree

from perdure.engine.invocations.await_tree import (
    Arrival,
    Lookup,
    depth,
    evaluate,
    evaluate_notification,
    is_empty,
    sample,
)
from perdure.engine.tables.futures import Combinator, Future

C = Combinator
Notes = Mapping[int | str, bool]
"""Notifications that have arrived, and whether they are failures. Signals are "#n"."""


def lookup(notes: Notes) -> Lookup:
    return Lookup(notes.get, lambda index: notes.get(f"#{index}"), notes.get)


class Abort(Exception):
    """The outcome is indeterminate where it matters: resume."""


def children(node: Future) -> list[int | str | Future]:
    signals = [f"#{index}" for index in node.signals]
    return [*node.completions, *signals, *node.names, *node.nested]


def expected_outcome(node: Future, notes: Notes) -> str:
    """Returns pending, success, failure or unknown, as the protocol defines it."""
    outcomes: list[str] = []
    for child in children(node):
        if isinstance(child, Future):
            outcomes.append(expected_outcome(child, notes))
        elif child not in notes:
            outcomes.append("pending")
        else:
            outcomes.append("failure" if notes[child] else "success")
    done = [outcome for outcome in outcomes if outcome != "pending"]
    match node.combinator:
        case C.UNKNOWN:
            return "unknown" if done else "pending"
        case C.FIRST_COMPLETED:
            # The order of arrival is unknown, so the outcome is only known if all agree.
            return "pending" if not done else done[0] if len(set(done)) == 1 else "unknown"
        case C.ALL_COMPLETED:
            return "success" if len(done) == len(outcomes) else "pending"
        case C.FIRST_SUCCEEDED_OR_ALL_FAILED:
            return _decide(done, outcomes, "success", "failure")
        case _:
            return _decide(done, outcomes, "failure", "success")


def _decide(done: list[str], outcomes: list[str], decisive: str, exhausted: str) -> str:
    if decisive in done:
        return decisive
    if "unknown" in done:
        raise Abort
    return exhausted if len(done) == len(outcomes) else "pending"


def must_resume(node: Future, notes: Notes) -> bool:
    try:
        return expected_outcome(node, notes) != "pending"
    except Abort:
        return True


_LEAVES = st.lists(st.integers(1, 5), max_size=3).map(tuple)
_NAMES = st.lists(st.sampled_from(["a", "b"]), max_size=2).map(tuple)


def _nodes(nested: st.SearchStrategy[Future]) -> st.SearchStrategy[Future]:
    return st.builds(
        Future,
        st.sampled_from([int(kind) for kind in C]),
        _LEAVES,
        _LEAVES,
        _NAMES,
        st.lists(nested, max_size=3).map(tuple),
    )


_FLAT = st.builds(Future, st.sampled_from([int(kind) for kind in C]), _LEAVES, _LEAVES, _NAMES)
TREES = st.recursive(_FLAT.filter(lambda node: not is_empty(node)), _nodes, max_leaves=8)
_ALL_NOTES: list[int | str] = [*range(1, 6), *(f"#{n}" for n in range(1, 6)), "a", "b"]
NOTES = st.dictionaries(st.sampled_from(_ALL_NOTES), st.booleans(), max_size=8)


@given(TREES, NOTES)
def test_evaluate_matches_definition(node: Future, notes: Notes) -> None:
    assert (evaluate(node, lookup(notes)) is None) == must_resume(node, notes)


@given(TREES, NOTES, NOTES)
def test_evaluate_step_by_step(node: Future, first: Notes, second: Notes) -> None:
    """Evaluating step by step has the same result, unless the order of notifications matters."""
    rest = evaluate(node, lookup(first))
    if rest is None:
        return
    both = {**second, **first}
    later = evaluate(rest, lookup(both))
    at_once = evaluate(node, lookup(both))
    if at_once is not None:
        assert later is not None
    if not _has_race(node):
        assert (later is None) == (at_once is None)


@given(TREES, st.lists(st.tuples(st.sampled_from(_ALL_NOTES), st.booleans()), max_size=8))
@pytest.mark.slow
def test_evaluate_notification_matches_evaluate(
    node: Future, arrivals: list[tuple[int | str, bool]]
) -> None:
    rest = evaluate(node, lookup({}))
    for name, failed in arrivals:
        if rest is None:
            return
        looked_up = evaluate(rest, lookup({name: failed}))
        rest = evaluate_notification(rest, _arrival(name, failed))
        assert rest == looked_up


@given(TREES, st.lists(st.tuples(st.sampled_from(_ALL_NOTES), st.booleans()), max_size=12))
def test_sample_never_resumes_later(node: Future, arrivals: list[tuple[int | str, bool]]) -> None:
    whole = evaluate(node, lookup({}))
    if whole is None or _has_unknown(whole):  # which resumes without being complete
        return
    sampled, resumes_on_failure = sample(whole, 2)
    for name, failed in arrivals:
        rest = evaluate_notification(sampled, _arrival(name, failed))
        if rest is None or (failed and resumes_on_failure):
            return
        sampled, whole = rest, evaluate_notification(whole, _arrival(name, failed))
        assert whole is not None


def _has_unknown(node: Future) -> bool:
    return node.combinator == C.UNKNOWN or any(map(_has_unknown, node.nested))


def _arrival(note: int | str, failed: bool) -> Arrival:
    if isinstance(note, int):
        return Arrival(failed, completion=note)
    if note.startswith("#"):
        return Arrival(failed, signal=int(note[1:]))
    return Arrival(failed, is_name=lambda name: name == note)


def _has_race(node: Future) -> bool:
    kinds = (C.UNKNOWN, C.FIRST_COMPLETED)
    return node.combinator in kinds or any(map(_has_race, node.nested))


@given(TREES)
def test_evaluate_without_notifications(node: Future) -> None:
    rest = evaluate(node, lookup({}))
    if rest is not None and not _has_void(node):
        assert rest == node


def _has_void(node: Future) -> bool:
    """Returns whether a nested node has no leaves. With some combinators it is complete at once."""
    return is_empty(node) or any(map(_has_void, node.nested))


@pytest.mark.parametrize("waits", [(1,), (1, 2), ("#1", 2), ("a", "#17", 3)])
def test_flat_list_resumes_with_any_notification(waits: tuple[int | str, ...]) -> None:
    node = any_of(*waits)
    assert evaluate(node, lookup({9: False})) == node
    for wait in waits:
        for failed in (False, True):
            assert evaluate(node, lookup({wait: failed})) is None


@pytest.mark.parametrize(
    ("node", "notes", "rest"),
    [
        (tree(C.FIRST_COMPLETED, 1, 2), {2: True}, None),
        (tree(C.ALL_COMPLETED, 1, 2), {2: True}, tree(C.ALL_COMPLETED, 1)),
        (tree(C.ALL_COMPLETED, 1, 2), {1: True, 2: False}, None),
        (
            tree(C.FIRST_SUCCEEDED_OR_ALL_FAILED, 1, 2),
            {1: True},
            tree(C.FIRST_SUCCEEDED_OR_ALL_FAILED, 2),
        ),
        (tree(C.FIRST_SUCCEEDED_OR_ALL_FAILED, 1, 2), {1: True, 2: True}, None),
        (tree(C.FIRST_SUCCEEDED_OR_ALL_FAILED, 1, 2), {2: False}, None),
        (
            tree(C.ALL_SUCCEEDED_OR_FIRST_FAILED, 1, 2),
            {1: False},
            tree(C.ALL_SUCCEEDED_OR_FIRST_FAILED, 2),
        ),
        (tree(C.ALL_SUCCEEDED_OR_FIRST_FAILED, 1, 2), {1: True}, None),
        # SDKs always wait for the cancel signal too.
        (
            tree(C.FIRST_COMPLETED, "#1", tree(C.ALL_COMPLETED, 3, 5)),
            {3: False},
            tree(C.FIRST_COMPLETED, "#1", tree(C.ALL_COMPLETED, 5)),
        ),
        (tree(C.FIRST_COMPLETED, "#1", tree(C.ALL_COMPLETED, 3, 5)), {"#1": False}, None),
        # Duplicated leaves are legal.
        (tree(C.ALL_COMPLETED, 1, 1), {1: False}, None),
        # The outcome is unknown and matters, so the SDK decides.
        (
            tree(C.ALL_SUCCEEDED_OR_FIRST_FAILED, 1, tree(C.UNKNOWN, 2, 3)),
            {2: False},
            None,
        ),
        # The outcome is unknown but doesn't matter, so the invocation continues to wait.
        (
            tree(C.ALL_COMPLETED, 1, tree(C.UNKNOWN, 2, 3)),
            {2: False},
            tree(C.ALL_COMPLETED, 1),
        ),
        # Two children have different outcomes, and it is unknown which one was first.
        (
            tree(C.ALL_SUCCEEDED_OR_FIRST_FAILED, 3, tree(C.FIRST_COMPLETED, 1, 2)),
            {1: False, 2: True},
            None,
        ),
    ],
)
def test_evaluate_examples(node: Future, notes: Notes, rest: Future | None) -> None:
    assert evaluate(node, lookup(notes)) == rest


def test_depth_of_await_tree() -> None:
    node = tree(C.UNKNOWN, 1)
    for expected in range(1, 200):
        assert depth(node) == expected
        node = tree(C.FIRST_COMPLETED, node)
