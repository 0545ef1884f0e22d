"""An invocation that is cancelled before it has started ends without an attempt."""

from collections.abc import Iterator
from contextlib import closing
from unittest.mock import Mock

import pytest
from tests.compatibility.golden.playbook import Playbook
from tests.engine.engine_harness import check_indexes

from perdure.engine.commands.apply_version import APPLY_VERSION, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.tables.invocations import Completed, InvocationOutcome, Worker
from perdure.node.invoker.invoker import Invoker

SLOTS = 1
DONE = ['Output value { content: "ok" }', "End"]


@pytest.fixture
def book(monkeypatch: pytest.MonkeyPatch) -> Iterator[Playbook]:
    monkeypatch.setattr("perdure.node.invoker.scheduling.backlog.BACKLOG_WINDOW_COUNT", 2)
    monkeypatch.setattr("perdure.node.invoker.invoker.SESSIONS_WITHOUT_WORKER_MAX", 1)
    with closing(Playbook(SLOTS)) as book:
        book.run("deploy dp_1 S/h inactivity=600000 abort=600000", [])
        book.harness.propose(RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]))
        book.harness.wait(0)
        yield book
        check_indexes(book.harness.ports.store)


def started(book: Playbook, command: str, *frames: str) -> list[str]:
    lines = book.run(command, [*frames])
    return [line.split()[1].partition("/")[0] for line in lines if " <- POST " in line]


def has_ended(book: Playbook, name: str) -> bool:
    row = book.harness.ports.store.invocations.get(book.harness.names[name])
    return row is None or (
        isinstance(row, Completed) and row.outcome == InvocationOutcome.CANCELLED
    )


def fail(book: Playbook, command: str) -> None:
    book.run(command, [])
    if command.startswith("respond"):
        book.run("end a", [])


def fail_over(book: Playbook, workers: Mock | None = None) -> list[str]:
    harness = book.harness
    harness.run_on_loop(harness.invoker.stop)
    harness.invoker = harness.run_on_loop(lambda: Invoker(harness.ports, SLOTS, workers))
    harness.run_on_loop(harness.invoker.take_over)
    return started(book, "wait 0")


def test_backlog_is_cancelled_without_waiting_for_a_slot(book: Playbook) -> None:
    assert [each for name in "abcdef" for each in started(book, f"invoke {name} S/h")] == ["a"]
    for name in "bde":  # in the window, and beyond it
        assert started(book, f"cancel {name}") == []
        assert has_ended(book, name)
    assert started(book, "send a", *DONE) == ["c"]
    assert started(book, "send c", *DONE) == ["f"]


def test_invocations_without_a_worker_are_cancelled_immediately(book: Playbook) -> None:
    book.run("deploy dp_2 W/h program=app", [])
    book.run("processes dp_2 0", [])
    for name in "abc":  # Only the first one gets a session.
        assert started(book, f"invoke {name} W/h") == []
    for name in "ca":
        assert started(book, f"cancel {name}") == []
        assert has_ended(book, name)
    assert started(book, "processes dp_2 1") == ["b"]


@pytest.mark.parametrize("has_failover", [False, True])
@pytest.mark.parametrize(
    "failure",
    ["fail a connect", "respond a 503", "respond a 429", "respond a 502", "respond a 404"],
)
def test_refused_attempt_is_not_a_start(book: Playbook, failure: str, has_failover: bool) -> None:
    book.run("invoke a S/h", [])
    fail(book, failure)
    if has_failover:
        assert fail_over(book) == ["a"]
        fail(book, failure)
    assert started(book, "cancel a") == []
    assert has_ended(book, "a")


def test_cancellation_that_crosses_a_refusal_skips_the_retry_delay(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    book.run("cancel a", [])
    fail(book, "respond a 503 retry-after=3600")
    assert has_ended(book, "a")


@pytest.mark.parametrize("failure", ["fail a broken", "respond a 504", "respond a 500"])
def test_attempt_that_may_have_run_a_step_gets_to_clean_up(book: Playbook, failure: str) -> None:
    book.run("invoke a S/h", [])
    fail(book, failure)
    book.run("pause a", [])  # ends the session
    assert started(book, "cancel a") == ["a"]


@pytest.mark.parametrize("ending", [("send a", 'Error code: 500 message: "no"'), ("fail a lost",)])
def test_new_leader_finds_an_earlier_start_in_the_tables(book: Playbook, ending: tuple) -> None:
    book.run("invoke a S/h", [])
    started(book, *ending)
    book.run("cancel a", [])
    assert fail_over(book) == ["a"]


def test_cancellation_that_crosses_the_first_suspension_is_delivered(book: Playbook) -> None:
    book.run("invoke a S/h", [])
    book.run("log 10", [])
    book.run("cancel a", [])
    book.run("send a", ["Suspension waiting_signals: 1 waiting_signals: 17"])
    book.run("end a", [])
    assert started(book, "wait 50") == ["a"]


@pytest.mark.parametrize("is_claimed", [False, True])
def test_new_leader_first_asks_the_workers_for_their_steps(
    book: Playbook, is_claimed: bool
) -> None:
    book.run("invoke a S/h", [])
    book.run("cancel a", [])
    workers = Mock()
    workers.serve.return_value, workers.slots_of.return_value = False, None
    workers.suspects.culprits = {}
    assert fail_over(book, workers) == []
    assert not has_ended(book, "a")
    on_claims, on_all_claims = workers.subscribe.call_args.args
    claims = [book.harness.names["a"]] * is_claimed
    book.harness.run_on_loop(lambda: (on_claims(Worker("first", "dp_1"), claims), on_all_claims()))
    assert started(book, "wait 0") == ["a"] * is_claimed
    assert has_ended(book, "a") != is_claimed
