"""A filter on the idempotency key finds every match, and decodes few other rows."""

import pytest
from tests.admin.sql.query_harness import run_sql
from tests.engine.engine_harness import EngineHarness

from perdure.admin.sql import access_path

KEYS = [*(f"order-{number}" for number in range(100)), "a.b(ü)\n", "shared", "shared", None]


@pytest.fixture(scope="module")
def engine() -> EngineHarness:
    made = EngineHarness()
    for key in KEYS:
        made.invoke(idempotency_key=key)
    return made


def select(condition: str) -> str:
    return f"select idempotency_key from sys_invocation where {condition}"


@pytest.mark.parametrize("order", ["", "order by created_at desc limit 10"])
def test_other_rows_are_not_decoded(
    engine: EngineHarness, monkeypatch: pytest.MonkeyPatch, order: str
) -> None:
    decoded, decode = [], access_path.stored_row
    monkeypatch.setattr(access_path, "stored_row", lambda *row: decoded.append(row) or decode(*row))
    found = run_sql(engine, select(f"idempotency_key = 'order-42' {order}"))
    assert found.rows == [{"idempotency_key": "order-42"}]
    assert len(decoded) == 1


@pytest.mark.parametrize(
    "keys", [["order-1"], ["a.b(ü)\n", "shared"], [""], ["missing"], KEYS[:50]]
)
def test_exactly_the_named_keys_are_found(engine: EngineHarness, keys: list[str]) -> None:
    names = ", ".join(f"'{key}'" for key in keys)
    rows = run_sql(engine, select(f"idempotency_key in ({names})")).rows
    assert sorted(row["idempotency_key"] for row in rows) == sorted(e for e in KEYS if e in keys)


def test_another_scan_of_the_table_gets_all_its_rows(engine: EngineHarness) -> None:
    both = select("idempotency_key = 'order-1'") + " union all " + select("status != 'completed'")
    assert len(run_sql(engine, both).rows) == 1 + len(KEYS)
