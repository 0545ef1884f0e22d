"""Cancelled invocations stop waiting for a host that has gone, if a timeout is set."""

import pytest
from tests.simulation.harness.product import single_node
from tests.simulation.harness.product.backend import MISSING_HOST_TIMEOUT_MS
from tests.simulation.harness.product.ledger import Kind, Ledger
from tests.simulation.harness.product.scenario import (
    Action,
    Bulk,
    Call,
    Compensated,
    Disrupt,
    Manage,
    Scenario,
    Setup,
    Sleep,
    Start,
    Story,
)
from tests.simulation.harness.product.simulation import simulate

pytestmark = pytest.mark.slow

TIMEOUT_S = MISSING_HOST_TIMEOUT_MS / 1000
WAKES_AT = 9
SAGA = (Compensated(2, (Sleep(WAKES_AT), Sleep(60))),)


def play(*stories: Story, faults: tuple[Action, ...] = ()) -> Ledger:
    report = simulate(Scenario(stories, faults, Setup(late_host_leaves_at=2)))
    assert not report.violations, report.ledger.format()
    return report.ledger


def story(*actions: Action, **options) -> Story:
    return Story(Call(1, body=SAGA, host="late", **options), (Start(), *actions))


@pytest.mark.parametrize("target", ["plain", "pooled", "object"])
@pytest.mark.parametrize("cancelled_at", [4, 15, 50])
def test_cancelled_invocation_ends_and_is_flagged(target: str, cancelled_at: int) -> None:
    ledger = play(story(Manage("cancel", 1, after=cancelled_at), target=target))
    (record,) = ledger.at_end.values()
    assert (record.outcome, record.has_incomplete_saga) == ("cancelled", True)
    gone_at = min(cancelled_at, WAKES_AT) + TIMEOUT_S
    assert record.completed == pytest.approx(max(gone_at, cancelled_at) + 0.5, abs=0.6)


def test_replacement_gets_the_key_and_the_slot() -> None:
    ledger = play(story(Start(after=12), unique="replace", target="pooled"))
    (connected,) = ledger.find(Kind.CONNECTED)
    old, new = sorted(connected.detail.values(), key=lambda record: record.created)
    assert (old.cancel_reason, old.outcome) == ("replaced", "cancelled")
    assert new.reason == "waiting for host late"


def test_invocation_that_is_not_cancelled_keeps_waiting() -> None:
    (record,) = play(story()).at_end.values()
    assert (record.outcome, record.has_incomplete_saga) == ("succeeded", False)


def test_whole_queue_is_scanned(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.node.invoker.scheduling.queue_scan._PAGE_COUNT", 2)
    ledger = play(story(Start(copies=6), Bulk("cancel", after=12)))
    assert [record.has_incomplete_saga for record in ledger.at_end.values()] == [True] * 7


def test_restart_begins_the_timeout_again() -> None:
    (record,) = play(story(deadline=12), faults=(Disrupt(after=25),)).at_end.values()
    assert record.has_incomplete_saga
    assert 25 + TIMEOUT_S <= record.completed < 30 + TIMEOUT_S


def test_cleanup_waits_for_the_host_by_default(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(single_node, "MISSING_HOST_TIMEOUT_MS", None)
    report = simulate(Scenario((story(deadline=12),), setup=Setup(late_host_leaves_at=2)))
    assert [*report.violations] == ["gone-hosts-release-cancelled-work"]
    (record,) = report.ledger.at_end.values()
    assert (record.outcome, record.has_incomplete_saga) == ("cancelled", False)
    assert report.ledger.find(Kind.SAGA_ENDED)
