"""Promises can be purged if their workflow was never started and nothing is waiting for them."""

import pytest
from tests.engine import entries as e
from tests.engine.command_versions import PURGED_PROMISES
from tests.engine.engine_harness import EngineHarness

from perdure.core.hashing import workflow_invocation_id
from perdure.engine.commands.apply_version import VERSIONS
from perdure.engine.commands.commands import Kill, PurgePromises, RaiseApplyVersion
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.table_rows import TableId


@pytest.fixture
def harness() -> EngineHarness:
    harness = EngineHarness()
    harness.propose(
        RaiseApplyVersion(PURGED_PROMISES, VERSIONS[PURGED_PROMISES]), harness.partitions[0]
    )
    return harness


def purge(harness: EngineHarness, key: str) -> list[str]:
    """Purges a key's promises, and returns the names of those that remain."""
    service, partition = e.workflow(key).service, harness.partitions[0]
    harness.propose(PurgePromises(service, key), partition)
    return [row.name for _, row in partition.store.promises.scan(object_group(service, key))]


@pytest.mark.parametrize("key", ["k", "k" * 1000], ids=["short", "hashed"])
def test_promise_is_purged_unless_it_is_awaited(harness: EngineHarness, key: str) -> None:
    shared = harness.invoke(e.workflow_shared(key))
    harness.effects(shared, e.resolve_promise(1, "paid", b"1"), e.get_promise(2, "shipped"))
    assert purge(harness, key) == ["shipped"]
    harness.propose(Kill(shared), harness.partitions[0])
    harness.advance(2 * e.DAY_MS)
    assert purge(harness, key) == []
    tables = {TableId(row[0]) for row in harness.partitions[0].tables()}
    assert tables <= {TableId.META, TableId.BOOK, TableId.SEQUENCES}


@pytest.mark.parametrize("delay_ms", [0, 1000])
def test_accepted_workflow_keeps_its_promises(harness: EngineHarness, delay_ms: int) -> None:
    harness.effects(harness.invoke(e.workflow_shared("k")), e.resolve_promise(1, "paid", b"1"))
    id = workflow_invocation_id(e.workflow("k").service, "k")
    harness.invoke(e.workflow("k"), id=id, execute_at_ms=delay_ms and harness.now_ms + delay_ms)
    assert purge(harness, "k") == ["paid"]
