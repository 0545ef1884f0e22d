"""Scenarios in which the product simulator has found bugs."""

import pytest
from tests.simulation.harness.product.ledger import Kind
from tests.simulation.harness.product.scenario import (
    Action,
    Call,
    Erase,
    Gate,
    Scenario,
    Setup,
    Start,
    Store,
    Story,
)
from tests.simulation.harness.product.simulation import Report, simulate

from perdure.sdk.client.erasure import Erasure

BRIEF = Setup(has_brief_journals=True)


def check(root: Call, *actions: Action, setup: Setup = BRIEF) -> Report:
    report = simulate(Scenario((Story(root, (Start(), *actions)),), setup=setup))
    assert not report.violations, report.ledger.format()
    return report


def erase(root: Call, *, by_key: bool, after: float = 4) -> tuple[Erasure, list[str]]:
    """Returns the report of an erasure, and the tables that still mention the tenant."""
    [event] = check(root, Erase(by_key, after=after)).ledger.find(Kind.ERASED)
    return event.detail


def test_bulk_retry_leaves_a_reusable_workflow_to_a_caller_that_is_called_again() -> None:
    workflow = Call(3, "workflow", (Gate(4),))
    root = Call(1, body=(Call(2, body=(workflow,)), Gate(5)))
    report = simulate(
        Scenario((Story(root, (Start(),)),), setup=Setup(has_reusable_workflows=True))
    )
    assert report.cases["retries-repeat-only-once"] == 2
    assert not report.violations, report.ledger.format()


def test_bulk_retry_reruns_a_reusable_workflow_before_its_parent() -> None:
    root = Call(1, body=(Call(2, "workflow", (Gate(3),), is_awaited=True),))
    report = simulate(
        Scenario((Story(root, (Start(),)),), setup=Setup(has_reusable_workflows=True))
    )
    assert not report.violations, report.ledger.format()
    outcomes = [record.outcome for record in report.ledger.at_end.values()]
    assert sorted(outcomes) == ["failed", "succeeded", "succeeded"]


def test_bulk_retry_repairs_a_caller_whose_child_has_started_a_workflow() -> None:
    child = Call(2, body=(Call(3, "workflow", is_awaited=True), Gate(4)), is_awaited=True)
    report = check(Call(1, body=(child,)))
    assert len(report.ledger.find(Kind.RETURNED, token=1)) == 1
    assert len(report.ledger.find(Kind.ENTERED, token=3)) == 1


def test_bulk_retry_skips_a_call_whose_link_to_a_failed_caller_has_expired() -> None:
    expired = Call(2, "object", (Call(3, body=(Gate(4),)),))
    report = check(Call(1, body=(expired, Gate(5))))
    assert not report.ledger.find(Kind.GATE_PASSED, token=4)
    # The expired call could have started an at-most-once step, so its caller is skipped too.
    assert [*report.ledger.skipped.values()] == ["unverified", "unverified"]


@pytest.mark.parametrize("by_key", [False, True])
def test_erasure_reports_an_object_whose_invocation_has_expired(by_key: bool) -> None:
    report, tables = erase(Call(1, "workflow", (Call(2, "object", (Store(3),)),)), by_key=by_key)
    assert (report.kept_objects, tables) == ([("Thing", "key-2", "")], ["STATE"])


def test_erasure_does_not_report_an_object_without_state() -> None:
    report, tables = erase(Call(1, body=(Call(2, "object"),)), by_key=False)
    assert (report.kept_objects, tables) == ([], [])


def test_erasure_by_key_admits_that_it_misses_state_that_no_journal_leads_to() -> None:
    report, tables = erase(Call(1, "object", (Call(2, "object", (Store(3),)),)), by_key=True)
    assert tables == ["STATE"]
    assert any(gap.startswith("state and promises") for gap in report.not_searched)


def test_erasure_by_key_admits_that_it_misses_a_chain_of_expired_invocations() -> None:
    report, tables = erase(Call(1, "object", (Call(2, "object", (Call(3),)),)), by_key=True)
    assert "INVOCATIONS" in tables
    assert any("chain of expired invocations" in gap for gap in report.not_searched)


def test_erasure_by_key_admits_that_it_misses_a_pool_with_another_name() -> None:
    report, tables = erase(Call(1, "workflow", (Call(2, "metered"),)), by_key=True, after=1.5)
    assert "POOLS" in tables
    assert any(gap.startswith("pools") for gap in report.not_searched)
