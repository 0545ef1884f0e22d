"""Statements that are expensive to plan are refused before the node plans them."""

import asyncio
import os
import signal
import sys
from collections.abc import Awaitable, Callable

import pytest
from tests.admin.sql.populated_node import PopulatedNode

from perdure.admin.sql import trial_planner
from perdure.admin.sql.trial_planner import TrialPlanner
from perdure.core.errors import QueryTooLarge, QueryUnavailable
from perdure.core.processes import memory
from perdure.core.processes.child_process import Child, start_child

pytestmark = pytest.mark.slow

COUNT = "select count(*) as n from sys_invocation where "


def _join(separator: str, item: str, count: int) -> str:
    return separator.join(item.format(number, number + 1) for number in range(count))


def _nest(template: str, innermost: str, depth: int) -> str:
    return template.format(_nest(template, innermost, depth - 1)) if depth else innermost


DOUBLING_WITH = (
    "with t0 as (select 1), "
    + _join(", ", "t{1} as (select * from t{0} union all select * from t{0})", 30)
    + " select count(*) from t30"
)
NESTED_COALESCE = f"select {_nest('coalesce({}, id)', 'target', 24)} from sys_invocation"
LARGE_CONSTANT = "select " + _nest("replace({}, 'a', 'aaaaaaaaaa')", "'a'", 8) + " || 'b'"


@pytest.mark.parametrize("statement", [DOUBLING_WITH, NESTED_COALESCE], ids=["with", "coalesce"])
def test_expensive_statement_is_refused(server: PopulatedNode, statement: str) -> None:
    assert server.run_sql(statement).status == 422
    assert server.value("select 1 as one") == 1


@pytest.mark.parametrize(
    "statement",
    [
        COUNT + f"case {_join(' ', 'when journal_size = {0} then {0}', 1_000)} else 0 end >= 0",
        COUNT + f"id not in ({_join(', ', '{0}::text', 3_000)})",
        "with every as (select id from sys_invocation) select count(*) as n from every",
    ],
    ids=["case", "list", "with"],
)
def test_cheap_statement_is_answered(server: PopulatedNode, statement: str) -> None:
    assert server.value(statement) == server.value(COUNT + "true")


@pytest.fixture
def children(monkeypatch: pytest.MonkeyPatch) -> list[Child]:
    """The processes that have been started for trials."""
    children: list[Child] = []

    def start(*arguments, **options) -> Child:
        children.append(start_child(*arguments, **options))
        return children[-1]

    monkeypatch.setattr(trial_planner, "start_child", start)
    return children


def run(scenario: Callable[[TrialPlanner], Awaitable[None]]) -> None:
    async def main() -> None:
        planner = TrialPlanner(1)
        try:
            await scenario(planner)
        finally:
            planner.close()

    asyncio.run(main())


async def admit(planner: TrialPlanner, statement: str = "select 1") -> None:
    async with planner.admit(statement):
        pass


async def start_trial(planner: TrialPlanner, statement: str) -> asyncio.Task[None]:
    """Returns a task that is waiting for the result of a trial."""
    await admit(planner)
    trial = asyncio.create_task(admit(planner, statement))
    await asyncio.sleep(0)
    return trial


def test_statements_take_turns_in_one_process(children: list[Child]) -> None:
    async def scenario(planner: TrialPlanner) -> None:
        async with planner.admit("select 1"):
            texts = ("select 2", "select nope", "", "select '\ud800'")
            others = [asyncio.create_task(admit(planner, text)) for text in texts]
            assert not (await asyncio.wait(others, timeout=0.05))[0]
        await asyncio.gather(*others)

    run(scenario)
    assert [child.exit_code for child in children] == [-signal.SIGKILL]


@pytest.mark.parametrize("has_proc", [True, False])
def test_memory_is_limited(monkeypatch: pytest.MonkeyPatch, has_proc: bool) -> None:
    if not has_proc:
        monkeypatch.setattr(memory, "_STATM", "/none")
    # On a slow machine, the other limit may be reached first.
    with pytest.raises(QueryTooLarge, match=r"256 MiB|block the node"):
        run(lambda planner: admit(planner, LARGE_CONSTANT))


def test_cancellation_kills_the_process(children: list[Child]) -> None:
    async def scenario(planner: TrialPlanner) -> None:
        trial = await start_trial(planner, NESTED_COALESCE)
        trial.cancel()
        await asyncio.wait([trial])
        assert children[0].exit_code == -signal.SIGKILL
        await admit(planner)

    run(scenario)


def test_cancellation_leaves_a_starting_process_alone(children: list[Child]) -> None:
    async def scenario(planner: TrialPlanner) -> None:
        trial = asyncio.create_task(admit(planner))
        await asyncio.sleep(0)
        trial.cancel()
        await admit(planner)

    run(scenario)
    assert len(children) == 1


def test_crash_fails_only_the_current_statement(children: list[Child]) -> None:
    async def scenario(planner: TrialPlanner) -> None:
        trial = await start_trial(planner, NESTED_COALESCE)
        os.kill(children[0].pid, signal.SIGKILL)
        with pytest.raises(QueryTooLarge, match="exited with code -9"):
            await trial
        await admit(planner)
        children[1].kill()
        children[1].join()
        await admit(planner)

    run(scenario)


def test_closing_fails_running_and_waiting_trials(children: list[Child]) -> None:
    async def scenario(planner: TrialPlanner) -> None:
        trials = [await start_trial(planner, NESTED_COALESCE), asyncio.create_task(admit(planner))]
        planner.close()
        for trial in trials:
            with pytest.raises(QueryTooLarge):
                await trial

    run(scenario)
    assert [child.exit_code for child in children] == [-signal.SIGKILL]


def test_idle_process_is_stopped(monkeypatch: pytest.MonkeyPatch, children: list[Child]) -> None:
    monkeypatch.setattr(trial_planner, "_IDLE_S", 0)

    async def scenario(planner: TrialPlanner) -> None:
        await admit(planner)
        assert await asyncio.wait_for(children[0].wait(), 30) == -signal.SIGKILL

    run(scenario)


@pytest.mark.parametrize("executable", ["/none", "false"])
def test_statement_is_refused_if_the_process_cannot_start(
    monkeypatch: pytest.MonkeyPatch, executable: str
) -> None:
    monkeypatch.setattr(sys, "executable", executable)
    with pytest.raises(QueryUnavailable, match="process that plans statements"):
        run(admit)


def test_bundled_application_starts_no_process(
    monkeypatch: pytest.MonkeyPatch, children: list[Child]
) -> None:
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    run(admit)
    assert children == []
