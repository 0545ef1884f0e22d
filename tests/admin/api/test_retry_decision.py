"""What a bulk retry decides for each invocation, in which order, and how it treats older nodes."""

import pytest

from perdure.admin.api.reruns.retry_decision import Decision, Facts, decide
from perdure.admin.api.reruns.retry_order import RetryPosition, split_into_rounds

ALL = ("handled", "superseded", "unverified")


@pytest.mark.parametrize(
    ("facts", "include", "expected"),
    [
        (Facts(), (), Decision()),
        (Facts(state="unfinished"), ALL, Decision("unfinished")),
        (Facts(state="succeeded"), ALL, Decision("succeeded")),
        (Facts(state="retried"), ALL, Decision("retried")),
        (Facts(repetition="pending", handled="all"), ALL, Decision("left_to_caller")),
        (Facts(repetition="done"), ALL, Decision("repeated")),
        (Facts(is_key_reused=True), ALL, Decision("key_reused")),
        (Facts(is_superseded=True), ("handled",), Decision("superseded")),
        (Facts(is_superseded=True), ("superseded",), Decision()),
        (Facts(handled="all", has_started_step=True), (), Decision("handled")),
        (Facts(handled="all"), ("handled",), Decision(None, ("handled",))),
        (Facts(handled="some"), (), Decision(None, ("handled",))),
        (Facts(is_cleanup_only=True), (), Decision("cleanup_only")),
        (Facts(is_cleanup_only=True), ("handled",), Decision()),
        (Facts(has_started_step=True), ALL, Decision("at_most_once")),
        (Facts(may_hide_step=True), ("handled",), Decision("unverified")),
        (Facts(may_hide_step=True), ("unverified",), Decision()),
        (Facts(cleanup="due"), ALL, Decision("compensating")),
        (Facts(cleanup="running", may_hide_step=True), (), Decision("compensating")),
        (Facts(cleanup="stuck"), ALL, Decision("compensation_failed")),
        (Facts(is_caller_skipped=True), (), Decision("caller_skipped")),
        (Facts(is_overtaken=True), ALL, Decision("overtaken")),
        (Facts(has_newer_calls=True), (), Decision(None, ("newer_calls",))),
    ],
)
def test_decision(facts, include, expected):
    assert decide(facts, include) == expected


@pytest.mark.parametrize(
    ("positions", "rounds"),
    [
        ([("a", (2,), "x"), ("b", (2,), "y"), ("c", (2,), "x"), ("d", (2,))], ["abd", "c"]),
        ([("a", (0,)), ("b", (1,)), ("c", (2,))], ["a", "b", "c"]),
        ([("a", (0,)), ("b", (0,), "", "a"), ("c", (0,), "", "b")], ["c", "b", "a"]),
        ([("a", (0,), "", "b"), ("b", (0,), "", "a")], ["a", "b"]),
    ],
    ids=["keys", "phases", "callees", "cycle"],
)
def test_rounds(positions, rounds):
    found = split_into_rounds([RetryPosition(*each) for each in positions])
    assert ["".join(each.id for each in round) for round in found] == rounds
