"""Submits and finishes calls in pools that span partitions."""

from tests.engine.engine_harness import EngineHarness
from tests.engine.shared_pool_checks import check_shared_pools

from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import FlowControl, HandlerKind, Target

SERVICE = Target("S", "go", None, HandlerKind.SERVICE)


def submit(
    harness: EngineHarness, *pools: str, target: Target = SERVICE, flow: FlowControl | None = None
) -> list[InvocationId]:
    """Submits a call for each pool, or for each text of pools, from all partitions in turn."""
    found = []
    for number, names in enumerate(pools):
        # All invocations of a scope are in one partition.
        id = harness.new_id(0 if flow is not None else number % harness.partition_count)
        scope, key = (flow.scope, flow.limit_key) if flow is not None else ("", "")
        harness.invoke(target, id=id, flow=FlowControl(scope, key, pools=tuple(names.split())))
        found.append(id)
        settle(harness)
    return found


def settle(harness: EngineHarness) -> None:
    harness.deliver_messages()
    check_shared_pools(harness)


def running(harness: EngineHarness, ids: list[InvocationId]) -> list[int]:
    return [number for number, id in enumerate(ids) if harness.status(id) == "invoked"]


def finish(harness: EngineHarness, id: InvocationId) -> None:
    harness.fail(id, 500, "done")
    settle(harness)


def check_empty(harness: EngineHarness) -> None:
    harness.advance(30_000)
    for partition in harness.partitions:
        store = partition.store
        for table in (store.pools, store.pool_turns, store.pool_times, store.pool_members):
            assert not table.scan(b"", 10)
        assert not store.pool_tickets.scan(b"", 10)
    harness.check()
