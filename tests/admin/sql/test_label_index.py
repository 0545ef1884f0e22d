"""Filters on labels: results, and the number of rows read."""

import pytest
from tests.admin.sql.query_harness import run_sql
from tests.engine import entries as e
from tests.engine.engine_harness import DAY_MS, EngineHarness

from perdure.engine.commands.apply_version import LABELS, VERSIONS
from perdure.engine.commands.commands import Invoke, RaiseApplyVersion
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import Source, SourceKind

COUNT = 3000


@pytest.fixture(scope="module")
def many() -> EngineHarness:
    """Invocations with the same `env`, of which every 500th has the same `customer`."""
    world = EngineHarness(2)
    for partition in world.partitions:
        world.propose(RaiseApplyVersion(LABELS, VERSIONS[LABELS]), partition)
    source, entry = Source(SourceKind.INGRESS), input_entry([], b"")
    for number in range(COUNT):
        id, labels = world.new_id(), (("customer", f"c{number % 500}"), ("env", "prod"))
        command = Invoke(id, e.SERVICE, source, None, 0, None, DAY_MS, DAY_MS, entry, labels=labels)
        world.propose(command, world.partition_for(id))
        world.advance(1)
    return world


@pytest.mark.slow
@pytest.mark.parametrize(
    ("condition", "rows", "read_max"),
    [
        ("labels->>'customer' = 'c7'", 6, COUNT // 2),
        ("labels->>'customer' in ('c7', 'c8')", 12, COUNT // 2),
        ("labels->>'env' = 'prod' and labels->>'customer' = 'c7'", 6, COUNT),
        ("labels->>'customer' = 'c7' order by created_at desc limit 2", 2, COUNT // 2),
        ("labels->>'customer' = 'c7' and status = 'paused'", 0, 20),
        ("labels->>'customer' = 'nobody'", 0, 0),
        ("labels->>'customer' = 'c7' or labels->>'env' = 'test'", 6, COUNT),
        ("labels->>'customer' != 'c7'", COUNT - 6, COUNT),
    ],
)
def test_label_filter(many: EngineHarness, condition: str, rows: int, read_max: int) -> None:
    found = run_sql(many, f"select id, labels from perdure_invocations where {condition}")
    assert len(found.rows) == rows and found.rows_read <= read_max
