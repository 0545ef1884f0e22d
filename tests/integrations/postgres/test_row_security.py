"""Row-level security that holds an outbox's rows back is reported, and other rows are delivered."""

from collections.abc import Iterator
from typing import Any, NamedTuple
from uuid import uuid4

import pytest
from tests.admin.api.running_node import RunningNode
from tests.integrations.postgres.database import Database
from tests.integrations.postgres.outbox_node import describe, insert, notes, rows, subscribe
from tests.support.polling import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("frequent_checks")]

ODD = "using (input::text::int % 2 = 1)"


class Table(NamedTuple):
    """An outbox with a subscription whose role is subject to policies."""

    node: RunningNode
    connection: Any
    subscription: str
    key: str

    def secure(self, *policies: str) -> None:
        """Replaces the table's policies."""
        with self.connection.transaction():
            self.connection.execute("alter table perdure_outbox enable row level security")
            for (name,) in self.connection.execute("select polname from pg_policy"):
                self.connection.execute(f"drop policy {name} on perdure_outbox")
            for index, policy in enumerate(policies):
                self.connection.execute(f"create policy p{index} on perdure_outbox {policy}")

    def insert(self, value: int) -> None:
        insert(self.connection, "Log/note", self.key, value)

    def deliver(self, value: int) -> None:
        self.insert(value)
        wait_for(lambda: value in notes(self.node, self.key))

    def reason(self) -> str:
        parts = describe(self.node, self.subscription)["parts"]
        return "".join(part["waits_for"] for part in parts)

    def expect(self, text: str) -> None:
        wait_for(self.reason, lambda reason: text in reason if text else not reason)


@pytest.fixture(scope="module")
def role(database: Database, node: RunningNode) -> None:
    with database.connect() as connection:
        connection.execute("create role reader login")
        connection.execute("grant select, update, delete on perdure_outbox to reader")
    properties = database.properties | {"user": "reader"}
    assert node.admin("PUT", "/perdure/databases/main", {"properties": properties}).status == 200


@pytest.fixture(params=["Log/note", "*/*"])
def table(request, database: Database, node: RunningNode, role: None) -> Iterator[Table]:
    with database.connect() as connection:
        table = Table(node, connection, subscribe(node, request.param), uuid4().hex)
        table.deliver(0)
        wait_for(lambda: rows(database) == 0)
        yield table
        connection.execute("truncate perdure_outbox")
        connection.execute("alter table perdure_outbox disable row level security")
        assert node.admin("DELETE", f"/subscriptions/{table.subscription}?force=true").status == 202


def test_policy_for_select_alone_is_reported(table: Table) -> None:
    table.secure("for select using (true)", "with check (true)")
    table.insert(1)
    table.expect("doesn't let the role 'reader' update any rows")
    table.secure("using (true)")
    wait_for(lambda: notes(table.node, table.key) == [0, 1])


def test_condition_is_reported_until_a_row_passes_it(table: Table) -> None:
    for value, policies in ((1, [ODD]), (3, ["using (true)", f"as restrictive {ODD}"])):
        table.secure(*policies)
        table.expect("restricts the role 'reader'")
        table.deliver(value)
        assert table.reason() == ""


def test_conditions_that_do_not_restrict_the_role_are_not_reported(table: Table) -> None:
    table.secure(ODD)
    table.expect("restricts")
    table.secure(ODD, "to reader using (true)", f"as restrictive to test {ODD}")
    table.expect("")


@pytest.mark.parametrize("command", ["update", "delete"])
def test_stuck_row_is_reported_although_others_were_delivered(table: Table, command: str) -> None:
    table.secure("using (true)", f"as restrictive for {command} {ODD}")
    table.deliver(1)
    table.insert(2)
    table.expect("update and delete it")
    table.connection.execute("delete from perdure_outbox")
    table.expect("")


def test_rows_are_delivered_without_a_policy_for_delete(table: Table) -> None:
    table.secure("for select using (true)", "for update using (true)")
    table.deliver(1)
    table.expect("update and delete it")
    table.deliver(2)
    assert notes(table.node, table.key) == [0, 1, 2]
