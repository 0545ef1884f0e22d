"""Each call counts once against the deployment that ran it."""

from perdure.core.django_tasks import DJANGO_SERVICE
from perdure.engine.commands.actions import InvocationEnded
from perdure.engine.tables.invocations import InvocationOutcome, Pin, Target
from perdure.node.partition.version_counts import ROWS_MAX, VersionCounts

BUY = Target(service="Shop", handler="buy", key=None, kind=0)


def end(counts, id, outcome, target=BUY):
    has_failed = outcome is InvocationOutcome.FAILED
    ended = InvocationEnded(id, b"", outcome=outcome, has_failed=has_failed, pin=Pin("dp_1", 5))
    counts.add_end(target, ended)


def test_call_that_retries_and_then_fails_counts_once():
    counts = VersionCounts()
    for _ in range(3):
        counts.add_trouble(b"1", BUY, "dp_1")
    end(counts, b"1", InvocationOutcome.FAILED)
    end(counts, b"2", InvocationOutcome.KILLED)
    assert counts.rows == {("dp_1", "Shop", "buy", ""): [0, 1]}


def test_call_counts_again_on_another_deployment_and_when_it_recovers():
    counts = VersionCounts()
    for deployment in ("dp_0", "dp_1"):
        counts.add_trouble(b"1", BUY, deployment)
    end(counts, b"1", InvocationOutcome.SUCCEEDED)
    assert [*counts.rows.values()] == [[0, 1], [1, 1]]


def test_django_tasks_count_separately_up_to_a_limit():
    counts = VersionCounts()
    for number in range(ROWS_MAX + 3):
        task = Target(service=DJANGO_SERVICE, handler="run", key=f"task{number}", kind=0)
        end(counts, b"1", InvocationOutcome.SUCCEEDED, task)
    assert counts.rows["dp_1", DJANGO_SERVICE, "run", "task0"] == [1, 0]
    assert counts.rows["dp_1", DJANGO_SERVICE, "run", ""] == [3, 0]
