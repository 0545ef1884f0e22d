"""Filters by an object's key alone find it in all scopes, and read few rows."""

import itertools

import pytest
from tests.admin.sql.query_harness import run_sql
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import set_state

from perdure.admin.sql import key_search
from perdure.core.hashing import key_partition_key
from perdure.core.ids import make_invocation_id
from perdure.engine.tables.invocations import FlowControl, HandlerKind, Target

SERVICES = ["Cart", "Cart\x02", "Stock", "s" * 120, "t" * 230]
SCOPES = [None, "acme", "umbrella"]
KEYS = [f"k{number}" for number in range(40)] + ["k" * 300]


@pytest.fixture(scope="module")
def engine() -> EngineHarness:
    """Objects with state, of each service and key, outside of scopes and in two of them."""
    made = EngineHarness(4)
    numbers = itertools.count(1)
    for service, scope, key in itertools.product(SERVICES[:4], SCOPES, KEYS):
        id = make_invocation_id(key_partition_key(scope or key), next(numbers))
        flow = FlowControl(scope) if scope is not None else None
        made.invoke(Target(service, "add", key, HandlerKind.EXCLUSIVE), id=id, flow=flow)
        made.effects(id, set_state(b"a", b"1"))
    return made


@pytest.mark.parametrize("key", ["k7", KEYS[-1], "nothing"])
@pytest.mark.parametrize(
    ("table", "column"),
    [
        ("sys_invocation", "target_service_key"),
        ("state", "service_key"),
        ("sys_locks", "split_part(lock_name, '/', 2)"),
    ],
)
def test_key_is_found_in_all_scopes(
    engine: EngineHarness, table: str, column: str, key: str
) -> None:
    found = run_sql(engine, f"select * from {table} where {column} = '{key}'")
    assert len(found.rows) == (12 if key in KEYS else 0)
    if table != "sys_locks":
        assert found.rows_read < 110, "a part of 492 rows"


def test_too_many_services_are_read_completely(
    engine: EngineHarness, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(key_search, "_GROUPS_MAX", 2)
    for order in ("", "order by created_at limit 100"):
        where = f"where target_service_key = 'k7' {order}"
        assert len(run_sql(engine, f"select id from sys_invocation {where}").rows) == 12
    assert len(run_sql(engine, "select * from state where service_key = 'k7'").rows) == 12


def test_service_with_a_very_long_name(engine: EngineHarness) -> None:
    other = EngineHarness()
    for service in SERVICES:
        other.invoke(Target(service, "add", "k1", HandlerKind.EXCLUSIVE))
    found = run_sql(other, "select id from sys_invocation where target_service_key = 'k1'")
    assert len(found.rows) == len(SERVICES)
