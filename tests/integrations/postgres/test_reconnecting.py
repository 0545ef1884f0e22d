"""An outbox keeps delivering after a switchover, and after its password has been rotated."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from uuid import uuid4

import pytest
from tests.admin.api.running_node import RunningNode
from tests.integrations.once.servers import Server, Servers
from tests.integrations.postgres.database import Database, table_of_document
from tests.integrations.postgres.outbox_node import describe, insert, notes, subscribe
from tests.support.polling import wait_for

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("frequent_checks")]


@pytest.fixture(scope="module")
def sites() -> Iterator[list[Servers]]:
    with ExitStack() as stack:
        sites = [Servers(stack), Servers(stack)]
        for site in sites:
            site["postgres"].query(table_of_document())
        yield sites


@contextmanager
def subscribed(node: RunningNode, **properties: str) -> Iterator[str]:
    body = {"properties": {"dbname": "postgres", "user": "test", **properties}}
    assert node.admin("PUT", "/perdure/databases/main", body).status == 200
    id = subscribe(node, "Log/note")
    try:
        yield id
    finally:
        node.admin("DELETE", f"/subscriptions/{id}?force=true")


def set_read_only(server: Server, value: str) -> None:
    server.query(f"alter system set default_transaction_read_only = {value}")
    server.query("select pg_reload_conf()")
    wait_for(lambda: server.query("show transaction_read_only") == [(value,)])


def deliver(node: RunningNode, server: Server) -> None:
    key = uuid4().hex
    insert(server.admin, "Log/note", key, 1)
    wait_for(lambda: not server.query("select id from perdure_outbox"))
    assert wait_for(lambda: notes(node, key)) == [1]


def reason(node: RunningNode, id: str) -> str:
    return "".join(part["waits_for"] for part in describe(node, id)["parts"])


@pytest.mark.parametrize("kind", ["postgres", "pgbouncer"])
def test_reader_follows_a_switchover(node: RunningNode, sites: list[Servers], kind: str) -> None:
    # PgBouncer starts afterwards, and remembers these states.
    set_read_only(sites[0]["postgres"], "off")
    set_read_only(sites[1]["postgres"], "on")
    old, new = (site[kind] for site in sites)
    hosts = f"{old.address},{new.address}"
    with subscribed(node, host=hosts, target_session_attrs="read-write") as id:
        deliver(node, old)
        set_read_only(old, "on")
        wait_for(lambda: "read-only" in reason(node, id))
        set_read_only(new, "off")
        deliver(node, new)
        assert reason(node, id) == ""


def test_rejected_write_moves_every_connection(
    node: RunningNode, sites: list[Servers], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    for name in ("POSTGRES_CHECK_IDLE_MS", "POSTGRES_CHECK_BUSY_MS"):
        monkeypatch.setattr(f"perdure.node.sources.postgres_table.{name}", 3_600_000)
    old, new = (site["postgres"] for site in sites)
    set_read_only(old, "off")
    set_read_only(new, "off")
    with subscribed(node, host=f"{tmp_path},{old.address},{new.address}", application_name="moved"):
        deliver(node, old)  # the first host is down
        set_read_only(old, "on")
        old.query("begin read write; insert into perdure_outbox (handler) values ('Log/note'); end")
        deliver(node, new)
        sessions = "select pid from pg_stat_activity where application_name = 'moved'"
        wait_for(lambda: not old.query(sessions))
    old.query("begin read write; truncate perdure_outbox; end")


def test_password_file_is_read_for_each_connection(
    node: RunningNode, database: Database, tmp_path: Path
) -> None:
    file = tmp_path / "password"
    file.write_text("first\n")
    with database.connect() as connection:
        server = Server("postgresql", database.properties["host"], connection)
        server.query("create role ada login password 'first'; grant all on perdure_outbox to ada")
        rules = Path(server.query("show hba_file")[0][0])
        rules.write_text(f"local all ada md5\n{rules.read_text()}")
        server.query("select pg_reload_conf()")
        with subscribed(node, host=server.address, user="ada", password=f"file:{file}") as id:
            deliver(node, server)
            server.query("alter role ada password 'second'")
            file.unlink()
            deliver(node, server)  # open connections don't need the password
            for (pid,) in server.query("select pid from pg_stat_activity where usename = 'ada'"):
                server.disconnect(pid)
            wait_for(lambda: f"can't read {file}" in reason(node, id))
            file.write_text("second\n")
            deliver(node, server)
