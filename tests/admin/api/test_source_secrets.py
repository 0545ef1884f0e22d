"""The passwords of sources stay out of backups, and a restore asks for them."""

import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode
from tests.cli.terminal import Terminal
from tests.node.sources.memory_source import MemoryBroker, Topic
from tests.support.planted_text import files_with
from tests.support.polling import wait_for

from perdure.node.config.model import Config
from perdure.node.config.resolution import resolve
from perdure.node.runtime import partition_factory

pytestmark = pytest.mark.slow

KAFKA = {"bootstrap.servers": "127.0.0.1:1", "sasl.password": "SECRET-of-the-cluster"}
OPTIONS = {"ssl.key.password": "SECRET-of-the-subscription"}


@contextmanager
def running(folder: Path, name: str) -> Iterator[RunningNode]:
    def configure(config: Config) -> Config:
        variables = {"PERDURE_SNAPSHOTS__DESTINATION": f"file://{folder}/backup"}
        return replace(config, snapshots=resolve(None, variables, {}).config.snapshots)

    node = RunningNode(folder / name, configure=configure)
    node.start()
    try:
        yield node
    finally:
        node.stop(is_clean=True)


def find_command(node: RunningNode, secret: str) -> list[str]:
    """Waits until the status asks for a secret, and returns the command that it gives."""

    def read() -> list[str]:
        problems = node.admin("GET", "/perdure/cluster").json()["problems"]
        return [each["what"] for each in problems if f"{secret} must be" in each["what"]]

    return shlex.split(wait_for(read, bool)[0].split("`")[1])


def test_restored_subscription_asks_for_each_secret(tmp_path: Path, monkeypatch, capsys) -> None:
    broker, opened = MemoryBroker(), list[dict[str, str]]()
    broker.topics["orders"] = Topic(1)

    def open_source(id: str, subscription: Any, connection: Any) -> Any:
        opened.append(connection.properties | subscription.options)
        return broker.open_source(id, subscription, connection)

    monkeypatch.setattr(partition_factory, "open_source", open_source)
    secrets = KAFKA | OPTIONS
    with running(tmp_path, "first") as node:
        assert node.admin("POST", "/deployments", {"uri": node.service}).status == 201
        node.admin("POST", "/kafka-clusters", {"name": "main", "properties": KAFKA})
        node.admin("PUT", "/perdure/databases/main", {"properties": {"password": "SECRET-db"}})
        body = {"source": "kafka://main/orders", "sink": "service://Keyed/put", "options": OPTIONS}
        id = node.admin("POST", "/subscriptions", body).json()["id"]
        assert wait_for(lambda: opened, bool).pop().items() >= secrets.items()
        assert node.admin("POST", "/perdure/snapshots").status < 300
    assert files_with("127.0.0.1:1", tmp_path / "backup")
    assert not files_with("SECRET", tmp_path)

    terminal = Terminal(capsys, monkeypatch)
    monkeypatch.setenv("PERDURE_BASE_DIR", str(tmp_path / "restored"))
    done = terminal.type("snapshots", "restore", "--destination", f"file://{tmp_path}/backup")
    assert done.code == 0, done
    with running(tmp_path, "restored") as node:
        for name in ("sasl.password", "ssl.key.password"):
            words = [word.replace("***", secrets[name]) for word in find_command(node, name)]
            assert not opened
            done = terminal.type(*words[1:], "--admin-url", node.admin_url)
            assert done.code == 0, done
        assert wait_for(lambda: opened, bool).pop().items() >= secrets.items()
        listed = node.admin("GET", "/subscriptions").json()["subscriptions"]
        assert [each["id"] for each in listed] == [id]
    assert not files_with("SECRET", tmp_path)


def test_new_database_does_not_replace_one_of_the_same_name(server: RunningNode) -> None:
    path = "/perdure/databases/taken"
    for dbname, status in (("first", 200), ("second", 409)):
        body = {"properties": {"dbname": dbname}}
        assert server.admin("PUT", f"{path}?if_absent=true", body).status == status
    databases = server.admin("GET", "/perdure/databases").json()["databases"]
    (found,) = (each for each in databases if each["name"] == "taken")
    assert found["properties"] == {"dbname": "first"}
    server.admin("DELETE", path)
