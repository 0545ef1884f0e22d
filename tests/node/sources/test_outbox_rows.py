"""Two subscriptions to the same rows of an outbox are refused, however their address is written."""

import pytest
from msgspec.structs import replace

from perdure.core.errors import Conflict
from perdure.engine.tables.ruleset import ALL_HANDLERS, Connection, Subscription
from perdure.node.ruleset.register import Ruleset
from perdure.node.sources import edits
from perdure.node.sources.outbox_rows import find_predecessors

SHOP = {"host": "db1,db2", "dbname": "shop", "user": "perdure"}


def subscribe(ruleset: Ruleset, id: str, source: str, sink: str = "service://Mail/send") -> Ruleset:
    row = Subscription(source=source, sink=sink, options={}, created=0, version=0, created_at_ms=0)
    return edits.add_subscription(ruleset, id, row)


def made(**others: str) -> Ruleset:
    ruleset = edits.add_connection(Ruleset(), "postgres/main", Connection(properties=SHOP))
    ruleset = edits.add_connection(
        ruleset, "postgres/other", Connection(properties={**SHOP, **others})
    )
    return subscribe(ruleset, "sub_1", "postgres://main/outbox")


@pytest.mark.parametrize(
    ("others", "table"),
    [
        ({}, "outbox"),
        ({}, "public.outbox"),
        ({"host": "DB2", "port": "5432", "user": "me"}, "outbox"),
    ],
)
def test_same_rows_are_refused(others: dict[str, str], table: str) -> None:
    with pytest.raises(Conflict, match="sub_1 already reads the rows of postgres://main/outbox"):
        subscribe(made(**others), "sub_2", f"postgres://other/{table}")


@pytest.mark.parametrize(
    ("others", "table"),
    [
        ({}, "sales.outbox"),
        ({}, "outbox2"),
        ({"host": "db3"}, "outbox"),
        ({"port": "5433"}, "outbox"),
        ({"dbname": "crm"}, "outbox"),
    ],
)
def test_other_rows_are_accepted(others: dict[str, str], table: str) -> None:
    assert len(subscribe(made(**others), "sub_2", f"postgres://other/{table}").subscriptions) == 2
    subscribe(made(), "sub_2", "postgres://other/outbox", "service://Mail/other")


def test_connection_may_not_move_to_rows_that_are_read() -> None:
    ruleset = subscribe(made(host="db3"), "sub_2", "postgres://other/outbox")
    with pytest.raises(Conflict, match="sub_1 already reads"):
        edits.change_connection(ruleset, "postgres/other", SHOP)


def test_local_addresses_are_the_same() -> None:
    ruleset = edits.add_connection(
        Ruleset(), "postgres/main", Connection(properties={"host": "/run"})
    )
    local = Connection(properties={"host": "localhost", "port": "5432"})
    ruleset = edits.add_connection(ruleset, "postgres/other", local)
    with pytest.raises(Conflict):
        subscribe(subscribe(ruleset, "sub_1", "postgres://main/x"), "sub_2", "postgres://other/x")


def test_older_subscription_keeps_its_rows_while_connections_move_one_at_a_time() -> None:
    ruleset = subscribe(
        replace(made(), version=1), "sub_2", "postgres://other/outbox", ALL_HANDLERS
    )
    for address in ("postgres/main", "postgres/other"):
        ruleset = edits.change_connection(ruleset, address, SHOP | {"host": "db3"})
        rows = ruleset.subscriptions
        assert list(find_predecessors(rows, rows["sub_2"])) == ["sub_1"]


def test_whole_table_may_not_move_to_rows_that_are_read() -> None:
    ruleset = subscribe(made(host="db3"), "sub_2", "postgres://other/outbox", ALL_HANDLERS)
    with pytest.raises(Conflict, match="sub_1 already reads"):
        edits.change_connection(ruleset, "postgres/other", SHOP)
