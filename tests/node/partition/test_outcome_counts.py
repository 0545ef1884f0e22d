"""Keys that callers choose can't create an unlimited number of series."""

from perdure.core.ids import make_invocation_id
from perdure.core.limits import NAME_BYTES_MAX, STATISTICS_ROWS_PER_DAY_MAX
from perdure.engine.commands.actions import InvocationEnded
from perdure.engine.tables.daily_totals import DAY_MS
from perdure.engine.tables.invocations import HandlerKind, Success, Target
from perdure.node.partition.outcome_counts import Outcomes

ENDED = InvocationEnded(make_invocation_id(1, 1), Success(b""))


def finish(outcomes, key, service="DjangoTask", day=1):
    outcomes.add(Target(service, "run", key, HandlerKind.SHARED), ENDED, False, day * DAY_MS)


def by_task(outcomes):
    return {task: each.counts["succeeded"] for (_, _, task), each in outcomes.tasks.items()}


def test_only_keys_of_django_tasks_are_names():
    outcomes = Outcomes()
    for service in ("DjangoTask.mail", "DjangoTasks", "Cart"):
        finish(outcomes, service, service)
    finish(outcomes, "x" * 2 * NAME_BYTES_MAX)
    assert by_task(outcomes) == {"DjangoTask.mail": 1, "x" * NAME_BYTES_MAX: 1}


def test_tasks_beyond_the_limit_share_a_name_until_the_next_day():
    outcomes = Outcomes()
    for number in (*range(STATISTICS_ROWS_PER_DAY_MAX + 5), 0):
        finish(outcomes, f"task-{number}")
    counts = by_task(outcomes)
    assert (len(counts), counts[""], counts["task-0"]) == (STATISTICS_ROWS_PER_DAY_MAX + 1, 5, 2)

    finish(outcomes, "invoice", day=2)
    assert by_task(outcomes) == {"invoice": 1}
    total = outcomes.handlers["DjangoTask", "run"].counts["succeeded"]
    assert total == STATISTICS_ROWS_PER_DAY_MAX + 7


def test_counts_within_the_limit_continue_on_the_next_day():
    outcomes = Outcomes()
    for day in (1, 2):
        finish(outcomes, "invoice", day=day)
    assert by_task(outcomes) == {"invoice": 2}
