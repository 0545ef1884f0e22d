"""A new deployment ends long retry delays in scopes if the attempt had reached no service."""

import asyncio
from collections.abc import Callable

from tests.engine.engine_harness import EngineHarness
from tests.simulation.harness.environment.loop import SimLoop, run

from perdure.core.errors import HandlerFailed, NoDeployment, PartitionUnavailable
from perdure.core.ids import InvocationId
from perdure.core.limits import TIMERS_PER_RECORD_MAX
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import FireTimers
from perdure.engine.commands.effects import AttemptFailed, BackOff
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.journal import AttemptFailure
from perdure.node.invoker.scheduling.delayed_failures import DelayedFailures
from perdure.node.partition.delay_scan import DelayScan


def delayed(engine: EngineHarness, error_code: str) -> InvocationId:
    """Returns an invocation whose attempt has failed, with an hour until the next."""
    id = engine.invoke(flow=FlowControl("s"))
    failure = AttemptFailure(500, "no", error_code=error_code)
    engine.effects(id, AttemptFailed(failure), BackOff(engine.now_ms + 3_600_000, 3, 0))
    assert engine.status(id) == "queued"
    return id


def scan(engine: EngineHarness, refusals: int = 0, failures: DelayedFailures | None = None) -> int:
    """Runs a scan on virtual time, and returns its number of records."""
    records = 0
    on_row = (failures or DelayedFailures(engine.partitions[0].store)).note

    async def work(loop: SimLoop) -> None:
        left = refusals

        def propose(command: FireTimers, on_applied: Callable[[Outcome], None]) -> None:
            nonlocal left, records
            if left:
                left -= 1
                raise PartitionUnavailable("busy")
            records += 1
            loop.call_soon(on_applied, engine.propose(command, engine.partitions[0]))

        found = DelayScan(engine.partitions[0].store, propose, on_row)
        found.start()
        while found.is_running:  # noqa: ASYNC110 - time is virtual
            await asyncio.sleep(0.01)

    run(1, work)
    return records


def test_only_attempts_without_a_service_are_retried() -> None:
    engine = EngineHarness()
    missing, failing = (delayed(engine, each.code) for each in (NoDeployment, HandlerFailed))
    assert scan(engine) == 1
    assert (engine.status(missing), engine.status(failing)) == ("invoked", "queued")
    assert scan(engine) == 0
    engine.check()


def test_they_still_need_room() -> None:
    engine = EngineHarness()
    ids = [delayed(engine, NoDeployment.code) for _ in range(3)]
    engine.set_rules(s=1)
    scan(engine)
    assert [engine.status(id) for id in ids] == ["invoked", "queued", "queued"]
    engine.fail(ids[0], 500, "done")
    assert engine.status(ids[1]) == "invoked", "it waited in the queue"


def test_many_delays_end_in_several_records_though_the_log_is_busy() -> None:
    engine = EngineHarness()
    ids = [delayed(engine, NoDeployment.code) for _ in range(TIMERS_PER_RECORD_MAX + 1)]
    assert scan(engine, refusals=2) == 2
    assert {engine.status(id) for id in ids} == {"invoked"}


def test_new_leader_finds_the_invocations_that_keep_failing() -> None:
    engine = EngineHarness()
    for _ in range(40):
        delayed(engine, HandlerFailed.code)
    delayed(engine, NoDeployment.code)  # which the scan retries
    failures = DelayedFailures(engine.partitions[0].store)
    scan(engine, failures=failures)
    assert [failures.count() for _ in range(4)][-1] == 40
