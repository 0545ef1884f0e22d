"""Rows of an outbox in a real PostgreSQL call handlers, each exactly once."""

import random
from pathlib import Path

import pytest
from tests.admin.api.running_node import RunningNode
from tests.integrations.postgres.database import Database
from tests.integrations.postgres.outbox_node import (
    describe,
    insert,
    notes,
    rows,
    set_up,
    start,
    subscribe,
)
from tests.support.polling import wait_for
from tests.system.process.backups import perdure

from perdure.core.limits import SOURCE_NAME_CHARACTERS_MAX

pytestmark = pytest.mark.slow


def test_committed_rows_call_their_handler(database: Database, node: RunningNode) -> None:
    id = subscribe(node, "Mail/send")
    with database.connect() as connection:
        with connection.transaction(force_rollback=True):
            insert(connection, "Mail/send", None, {"order": 1})
        connection.execute(
            "insert into perdure_outbox (handler, input, headers) values "
            """('Mail/send', '{"order": 2}', '{"source": "row", "n": 1}')"""
        )
        insert(connection, "Other/send", None, {"order": 3})
    wait_for(lambda: notes(node, "mail%20row"), lambda found: found == [2])
    wait_for(lambda: rows(database), lambda count: count == 1)  # the other handler's
    (part,) = describe(node, id)["parts"]
    assert (part["records"], part["waits_for"]) == (1, "")
    with database.connect() as connection:
        connection.execute("delete from perdure_outbox")


def test_rows_that_cant_call_are_parked(database: Database, node: RunningNode) -> None:
    id = subscribe(node, "Log/note")
    with database.connect() as connection:
        insert(connection, "Log/note", None, 1)
        connection.execute(
            "insert into perdure_outbox (handler, key, input, headers) values "
            """('Log/note', 'parked', '3', '{"half": "\\ud83d"}')"""
        )
        insert(connection, "Log/note", "parked", 2)
    wait_for(lambda: notes(node, "parked"), lambda found: found == [2])
    path = f"/perdure/subscriptions/{id}/parts/0/parked"
    keyless, unreadable = node.admin("GET", path).json()["records"]
    assert "no key" in keyless["reason"]
    assert "headers can't be read" in unreadable["reason"]
    assert node.admin("DELETE", f"/subscriptions/{id}").status == 202


@pytest.mark.long
def test_each_row_calls_once_while_all_die(
    database: Database, service: str, tmp_path: Path
) -> None:
    """Rows commit late and out of order, while the server and the reading node are stopped."""
    dice, node = random.Random(1), start(tmp_path)
    set_up(node, database, service)
    subscribe(node, "Log/note")
    expected: dict[str, list[int]] = {f"k{key}": [] for key in range(3)}
    late = database.connect()
    late.autocommit = False
    insert(late, "Log/note", "late", 0)
    for number in range(300):
        with database.connect() as connection:
            key = dice.choice(list(expected))
            with connection.transaction(force_rollback=dice.random() < 0.2) as transaction:
                insert(connection, "Log/note", key, number)
            if not transaction.force_rollback:
                expected[key].append(number)
        if number == 100:
            node.stop()
            node = start(tmp_path)
        if number == 200:
            late.commit()
            late.close()
            database.stop()
            database.start()
    for key, numbers in {**expected, "late": [0]}.items():
        wait_for(
            lambda key=key: notes(node, key), lambda found, all=numbers: len(found) >= len(all)
        )
        assert notes(node, key) == numbers
    wait_for(lambda: rows(database), lambda count: count == 0)
    assert {key: notes(node, key) for key in expected} == expected
    node.stop()


@pytest.mark.long
def test_each_row_calls_once_although_the_disk_is_lost(
    database: Database, service: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hour_ms, destination = 3_600_000, (tmp_path / "bucket").as_uri()
    monkeypatch.setattr("perdure.node.sources.acknowledgements.SOURCE_HELD_MS_MAX", hour_ms)

    def deliver(node: RunningNode, number: int) -> None:
        with database.connect() as connection:
            insert(connection, "Log/note", "orders", number)
            connection.execute("notify perdure_outbox")
        wait_for(lambda: number in notes(node, "orders"))

    # After its first set, this node backs up only on request.
    node = start(tmp_path / "lost", destination=destination, log_interval_ms=hour_ms)
    try:
        wait_for(lambda: node.admin("GET", "/perdure/snapshots").json()["sets"])
        set_up(node, database, service)
        subscribe(node, "Log/note")
        deliver(node, 1)
        assert node.admin("POST", "/perdure/snapshots").status in (200, 202)
        wait_for(lambda: rows(database) == 0)
        deliver(node, 2)
        deliver(node, 3)
    finally:
        node.stop()
    assert rows(database) == 2

    folder = tmp_path / "restored"
    perdure("snapshots", "restore", "--destination", destination, "--base-dir", str(folder))
    node = start(folder, destination=destination, log_interval_ms=100)
    try:
        wait_for(lambda: node.admin("GET", "/perdure/snapshots").json()["sets"])
        deliver(node, 4)
        wait_for(lambda: rows(database) == 0)
        assert notes(node, "orders") == [1, 2, 3, 4]
    finally:
        node.stop()


def test_wrong_settings_are_explained(database: Database, node: RunningNode) -> None:
    for properties, reason in (
        ({"options": "-c x"}, "unknown property options"),
        ({"sslkey": "engine:x"}, "path of a file"),
        ({"dbname": "postgres://joe:secret@db/shop"}, "URLs are not accepted"),
    ):
        refused = node.admin("PUT", "/perdure/databases/bad", {"properties": properties})
        assert (refused.status, reason in refused.json()["message"]) == (400, True)
    missing = {"source": "postgres://nowhere/t", "sink": "service://Mail/send"}
    refused = node.admin("POST", "/subscriptions", missing)
    assert "no database 'nowhere'" in refused.json()["message"]
    id = subscribe(node, "Mail/send", "no_table")
    twice = {"source": "postgres://main/no_table", "sink": "service://Mail/send"}
    refused = node.admin("POST", "/subscriptions", twice)
    assert (refused.status, id in refused.json()["message"]) == (409, True)
    useless = twice | {"options": {"auto.offset.reset": "earliest"}}
    refused = node.admin("POST", "/subscriptions", useless)
    assert (refused.status, "outbox accepts only" in refused.json()["message"]) == (400, True)

    def reason() -> str:
        return "".join(part["waits_for"] for part in describe(node, id)["parts"])

    wait_for(reason, lambda found: 'relation "no_table" does not exist' in found)
    refused = node.admin("POST", f"/perdure/subscriptions/{id}/seek", {"to": "end"})
    assert (refused.status, "doesn't support seeking" in refused.json()["message"]) == (400, True)


def test_only_new_table_names_are_limited(
    database: Database, node: RunningNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    subscribe(node, "Log/note", "a" * SOURCE_NAME_CHARACTERS_MAX)
    name = "b" * (SOURCE_NAME_CHARACTERS_MAX + 1)
    body = {"source": f"postgres://main/{name}", "sink": "service://Log/note"}
    refused = node.admin("POST", "/subscriptions", body)
    assert (refused.status, "the limit is 255" in refused.json()["message"]) == (400, True)

    with database.connect() as connection:  # PostgreSQL truncates the name
        connection.execute(f"create table {name} (like perdure_outbox including all)")
        with monkeypatch.context() as earlier_release:
            earlier_release.setattr("perdure.node.sources.settings.SOURCE_NAME_CHARACTERS_MAX", 999)
            id = subscribe(node, "Log/note", name)
        for verb in ("pause", "resume"):
            assert node.admin("POST", f"/perdure/subscriptions/{id}/{verb}").status == 200
        connection.execute(
            f"insert into {name} (handler, key, input) values ('Log/note', 'b', '1')"
        )
    wait_for(lambda: notes(node, "b") == [1])
    assert node.admin("DELETE", f"/subscriptions/{id}").status == 202
