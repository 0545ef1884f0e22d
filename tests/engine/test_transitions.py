"""The table of resources and transitions has no gaps."""

from collections import Counter

import pytest

from perdure.engine.invocations.transitions import RESOURCES, If
from perdure.engine.tables.table_rows import TableId

# These belong to the partition, to schedules or to subscriptions.
NOT_OF_INVOCATIONS = {
    *(TableId.META, TableId.INVOKED, TableId.OUTBOX, TableId.SEQUENCES),
    *(TableId.BOOK, TableId.SCRUBS, TableId.SOURCES, TableId.PARKED, TableId.STATISTICS),
    *(TableId.SCHEDULES, TableId.SCHEDULE_RUNS, TableId.SCHEDULE_TIMES, TableId.BACKFILLED_RUNS),
}


def test_every_table_belongs_to_one_resource() -> None:
    owned = [table for resource in RESOURCES for table in resource.tables]
    assert Counter([*owned, *NOT_OF_INVOCATIONS]) == Counter(TableId), (
        "add the new table to a row of RESOURCES, and decide what each transition does to it"
    )


@pytest.mark.parametrize("resource", RESOURCES, ids=lambda resource: resource.name)
def test_every_cell_is_an_action_or_a_reason(resource) -> None:
    cells = [resource.on_continue, resource.on_rerun, resource.on_end, resource.on_purge]
    for cell in (*cells, resource.on_erase or resource.on_purge):
        action = cell.action if isinstance(cell, If) else cell
        assert callable(action) or action.endswith(".")
