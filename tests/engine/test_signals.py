"""Signals and awakeables, suspension, and named signals that are used as a queue."""

import pytest
from tests.engine.engine_harness import EngineHarness, any_of, invoked, tree
from tests.engine.entries import (
    OTHER,
    call,
    exclusive,
    fail_signal,
    output,
    reject_awakeable,
    resolve_awakeable,
    run,
    run_result,
    send_signal,
    sleep,
)

from perdure.core.ids import InvocationId, format_awakeable_id
from perdure.core.limits import WATCHED_RESULTS_MAX
from perdure.engine.commands.actions import NotificationsAppended, Recorded, StartAttempt
from perdure.engine.commands.apply_version import SAMPLED_AWAITS, VERSIONS
from perdure.engine.commands.commands import Kill, RaiseApplyVersion
from perdure.engine.commands.effects import Suspend
from perdure.engine.tables.futures import Combinator
from perdure.engine.tables.invocations import Suspended


def test_signal_to_running_invocation() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.take_actions()
    harness.signal(invocation, 17, b"v")
    assert harness.journal(invocation) == ["Input", "Signal(#17)"]
    assert harness.last(invocation) == "value v"
    assert harness.take_actions() == [NotificationsAppended(invocation, 2)]
    harness.check()


def test_repeated_signals_are_kept_in_order() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    for value in (b"1", b"2", b"3"):
        harness.signal(invocation, 17, value)
        harness.signal_by_name(invocation, "n", value)
    assert harness.journal(invocation)[1:] == ["Signal(#17)", "Signal(n)"] * 3
    values = [harness.notification(invocation, index).value.content for index in (1, 3, 5)]
    assert values == [b"1", b"2", b"3"]


@pytest.mark.parametrize("state", ["scheduled", "inboxed", "completed", "unknown"])
def test_signal_to_invocation_that_has_not_started_is_ignored(state: str) -> None:
    harness = EngineHarness()
    match state:
        case "scheduled":
            target = harness.invoke(execute_at_ms=harness.now_ms + 10)
        case "inboxed":
            harness.invoke(exclusive("k"))
            target = harness.invoke(exclusive("k"))
        case "completed":
            target = harness.invoke()
            harness.end(target, output())
        case _:
            target = harness.new_id()
    before = harness.journal(target)
    harness.signal(target, 17)
    harness.signal_by_name(target, "n")
    assert harness.journal(target) == before
    harness.check()


def test_signal_results_are_delivered_unchanged() -> None:
    harness = EngineHarness(partition_count=2)
    target, sender = harness.invoke(id=harness.new_id(1)), harness.invoke(id=harness.new_id(0))
    awakeable = format_awakeable_id(target, 18)
    for effect, expected in (
        (send_signal(target, 17), "void"),
        (send_signal(target, "n", b""), "value"),
        (fail_signal(target, 17, 418, "teapot"), "failure 418 teapot"),
        (resolve_awakeable(awakeable, b""), "value"),
        (resolve_awakeable(awakeable, b"x"), "value x"),
        (reject_awakeable(awakeable, 500, "no"), "failure 500 no"),
    ):
        harness.effects(sender, effect)
        assert harness.last(target) == expected
    # A second resolution is delivered too. The SDK uses the first one.
    assert harness.journal(target)[-3:] == ["Signal(#18)"] * 3


def test_old_awakeable_id_is_ignored() -> None:
    harness = EngineHarness()
    sender, target = harness.invoke(), harness.invoke()
    old = format_awakeable_id(target, 3).replace("sign_", "prom_")
    recorded = harness.effects(sender, resolve_awakeable(old, b"x"))
    assert recorded == Recorded((1,), (0,), 2, True)
    assert harness.journal(target) == ["Input"]


def test_signal_to_own_invocation() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, send_signal(invocation, 17, b"me"))
    assert harness.journal(invocation) == ["Input", "SendSignal", "Signal(#17)"]


# --- Suspension -----------------------------------------------------------------------------------


def _wait_for(harness: EngineHarness, waits: tuple[int | str, ...]) -> InvocationId:
    invocation = harness.invoke()
    harness.effects(invocation, sleep(1, harness.now_ms + 100), run(2))
    harness.suspend(invocation, *waits, delivered=3)
    return invocation


def test_awaited_completion_resumes_invocation() -> None:
    harness = EngineHarness()
    invocation = _wait_for(harness, (1, 9, "#1"))
    assert harness.status(invocation) == "suspended"
    harness.take_actions()
    harness.advance(100)
    assert harness.take_actions() == [StartAttempt(invocation, harness.session(invocation))]
    harness.check()


def test_other_notifications_do_not_resume_invocation() -> None:
    harness = EngineHarness()
    invocation = _wait_for(harness, (1,))
    harness.signal(invocation, 17)
    harness.signal(invocation, 1)
    assert harness.status(invocation) == "suspended"
    assert harness.journal(invocation)[-2:] == ["Signal(#17)", "Signal(#1)"]


def test_suspension_after_notification_resumes_at_once() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, sleep(1, harness.now_ms + 100))
    harness.advance(100)
    old = harness.session(invocation)
    harness.take_actions()
    # The service suspended before it received the completion.
    harness.suspend(invocation, 1, "#1", delivered=2)
    assert harness.status(invocation) == "invoked"
    assert harness.session(invocation) != old
    assert harness.take_actions() == [StartAttempt(invocation, harness.session(invocation))]
    harness.check()


def test_completion_in_same_record_as_suspension() -> None:
    harness = EngineHarness()
    invocation, child = harness.invoke(), harness.invoke(OTHER)
    harness.end(child, output(b"done"))
    harness.effects(
        invocation, call(2, child, OTHER), Suspend(any_of(2), 0)
    )  # the result arrives within the same record
    assert harness.status(invocation) == "invoked"
    assert harness.last(invocation) == "value done"


def suspend_on_many(harness: EngineHarness, combinator: Combinator) -> InvocationId:
    invocation = harness.invoke()
    signals = (f"#{17 + index}" for index in range(3 * WATCHED_RESULTS_MAX))
    harness.suspend_on(invocation, tree(combinator, *signals))
    return invocation


@pytest.mark.slow
@pytest.mark.parametrize(("version", "share"), [(SAMPLED_AWAITS - 1, 3), (SAMPLED_AWAITS, 1)])
def test_row_of_a_large_gather_is_bounded(version: int, share: int) -> None:
    harness = EngineHarness()
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])
    invocation = suspend_on_many(harness, Combinator.ALL_COMPLETED)
    row = harness.row(invocation)
    assert isinstance(row, Suspended)
    assert len(row.awaiting.signals) == share * WATCHED_RESULTS_MAX
    for index in range(3 * WATCHED_RESULTS_MAX):
        assert harness.status(invocation) == "suspended"
        harness.signal(invocation, 17 + index)
    assert harness.status(invocation) == "invoked"


@pytest.mark.parametrize(
    ("combinator", "status"),
    [
        (Combinator.ALL_SUCCEEDED_OR_FIRST_FAILED, "invoked"),
        (Combinator.ALL_COMPLETED, "suspended"),
    ],
)
def test_failure_outside_the_sample(combinator: Combinator, status: str) -> None:
    harness = EngineHarness()
    harness.propose(
        RaiseApplyVersion(SAMPLED_AWAITS, VERSIONS[SAMPLED_AWAITS]), harness.partitions[0]
    )
    invocation = suspend_on_many(harness, combinator)
    harness.signal(invocation, 17)
    harness.effects(harness.invoke(), fail_signal(invocation, 18, 500, "no"))
    harness.deliver_messages()
    assert harness.status(invocation) == status


def test_suspension_stores_pending_tree() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    both = tree(Combinator.ALL_COMPLETED, 1, 2, "n")
    harness.effects(invocation, run(1), sleep(2, harness.now_ms + 50))
    harness.effects(invocation, run_result(1, b""))
    harness.suspend_on(invocation, both, delivered=4)
    row = harness.row(invocation)
    assert isinstance(row, Suspended)
    assert row.awaiting == tree(Combinator.ALL_COMPLETED, 2, "n")
    harness.advance(50)
    assert harness.status(invocation) == "suspended"
    harness.signal_by_name(invocation, "n")
    assert harness.status(invocation) == "invoked"
    harness.check()


def test_failure_resumes_all_succeeded_future() -> None:
    harness = EngineHarness()
    invocation, child = harness.invoke(), harness.new_id()
    harness.effects(invocation, call(2, child, OTHER), sleep(3, harness.now_ms + 10**6))
    harness.suspend_on(invocation, tree(Combinator.ALL_SUCCEEDED_OR_FIRST_FAILED, 2, 3))
    harness.operate(Kill, child)
    assert harness.status(invocation) == "invoked"


def test_suspended_invocation_is_not_running() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.suspend(invocation, "#17")
    assert invoked(harness) == []
    harness.signal(invocation, 17)
    assert invoked(harness) == [(invocation, harness.session(invocation))]


# --- A named signal as a queue --------------------------------------------------------------------


def test_consumed_signal_does_not_resume_again() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.suspend(invocation, "queue", delivered=1)
    harness.signal_by_name(invocation, "queue", b"1")
    assert harness.status(invocation) == "invoked"
    # The next attempt got both entries, consumed the signal, and waits for another one.
    harness.suspend(invocation, "queue", delivered=2)
    assert harness.status(invocation) == "suspended"
    harness.signal_by_name(invocation, "queue", b"2")
    assert harness.status(invocation) == "invoked"
    harness.suspend(invocation, "queue", delivered=3)
    assert harness.status(invocation) == "suspended"
    harness.check()


def test_undelivered_signal_resumes_invocation() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.signal_by_name(invocation, "queue", b"1")
    harness.signal_by_name(invocation, "queue", b"2")
    harness.suspend(invocation, "queue", delivered=2)
    assert harness.status(invocation) == "invoked"


def test_suspension_without_delivered_entries() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.signal(invocation, 17, b"1")
    harness.suspend(invocation, "#17", delivered=0)
    assert harness.status(invocation) == "invoked"


def test_delivered_completion_resumes_invocation() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.effects(invocation, run(1), run_result(1, b""))
    harness.suspend(invocation, 1, delivered=3)
    assert harness.status(invocation) == "invoked"


def test_cancel_resumes_paused_invocation() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.suspend(invocation, "#17")
    harness.pause(invocation)
    harness.signal(invocation, 17)
    assert harness.status(invocation) == "paused"
    harness.signal(invocation, 1)
    assert harness.status(invocation) == "invoked"
