"""Submits and finishes calls in the pools of a single partition."""

from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import SERVICE
from tests.engine.pool_checks import check_pools

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import FlowControl, Target


def submit(harness: EngineHarness, *keys: str, target: Target = SERVICE) -> list[InvocationId]:
    """Submits calls in scope ``s``, each under a limit key, and returns their ids."""
    found = [harness.invoke(target, flow=FlowControl("s", key)) for key in keys]
    check_pools(harness.partitions[0].store)
    return found


def running(harness: EngineHarness, ids: list[InvocationId]) -> list[int]:
    """Returns which of the invocations run."""
    return [number for number, id in enumerate(ids) if harness.status(id) == "invoked"]


def finish(harness: EngineHarness, id: InvocationId) -> None:
    harness.fail(id, 500, "done")
    harness.check()
    check_pools(harness.partitions[0].store)
