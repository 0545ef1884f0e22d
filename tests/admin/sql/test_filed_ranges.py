"""``sys_journal`` and failures read the same from both layouts of the tables."""

import pytest
from tests.admin.sql.query_harness import run_sql
from tests.engine import entries as e
from tests.engine.engine_harness import EngineHarness, upgraded

from perdure.core.ids import format_invocation_id, make_invocation_id
from perdure.engine.commands.apply_version import FILED_RUNS, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion

pytestmark = pytest.mark.slow

# Their keys are adjacent, so that their ranges are merged.
IDS = [make_invocation_id(partition_key, 5) for partition_key in (1, 2, 3, 4)]
A, B, C, D = (f"'{format_invocation_id(id)}'" for id in IDS)


def populate(filed_from: int) -> EngineHarness:
    harness = upgraded(version=FILED_RUNS - 1)
    for position, id in enumerate(IDS):
        if position == filed_from:
            raised = RaiseApplyVersion(FILED_RUNS, VERSIONS[FILED_RUNS])
            harness.propose(raised, harness.partitions[0])
        harness.invoke(id=id, body=b"%d" % position)
        steps = (e.run(number) for number in range(1, 300))
        harness.end(id, *steps, e.output_failure(500, f"failure {position}"))
    return harness


@pytest.mark.parametrize(
    "condition",
    [
        "true",
        f"id = {C}",
        f"id in ({A}, {B}, {C}, {D})",
        f"id in ({B}, {D}) and index in (0, 1, 255, 300, 301)",
        f"id = {D} and index = 255",
        "partition_key = 3",
    ],
)
def test_journals_are_the_same_in_both_layouts(condition: str) -> None:
    statement = f"select id, index, raw from sys_journal where {condition}"
    by_id, mixed, filed = (run_sql(populate(first), statement).rows for first in (4, 2, 0))
    assert by_id
    assert by_id == mixed == filed


def test_failures_are_read_from_both_layouts() -> None:
    rows = run_sql(populate(2), "select completion_failure from sys_invocation order by 1").rows
    assert [row["completion_failure"] for row in rows] == [f"[500] failure {n}" for n in range(4)]
