"""``sys_journal`` shows the complete payloads of entries that are stored in chunks."""

import pytest
from tests.admin.sql.query_harness import run_sql
from tests.engine.chunked_values import VALUE, chunking_harness, payloads, update

from perdure.admin.sql import table_sources


@pytest.mark.parametrize("batch_bytes", [1, 1_000_000])
def test_payloads_are_complete(batch_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_sources, "QUERY_SCAN_BYTES", batch_bytes)
    harness = chunking_harness()
    id = update(harness, VALUE, VALUE + b"more")
    rows = run_sql(harness, "select raw from sys_journal order by index").rows
    assert [bytes.fromhex(row["raw"]) for row in rows] == payloads(harness, id)
