"""Scenarios in which the product simulator has found bugs."""

from tests.sim.product.scenario import Call, Gate, Scenario, Setup, Start, Story
from tests.sim.product.simulation import simulate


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
