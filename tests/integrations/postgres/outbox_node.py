"""Sets up a node that reads an outbox, and inspects what it has delivered."""

import json
from pathlib import Path
from typing import Any

from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode
from tests.integrations.postgres.database import Database
from tests.support.polling import wait_for

from perdure.node.config.model import SnapshotsConfig


def start(folder: Path, **snapshots: Any) -> RunningNode:
    settings = SnapshotsConfig(**snapshots)
    node = RunningNode(folder, configure=lambda config: replace(config, snapshots=settings))
    node.start()
    return node


def set_up(node: RunningNode, database: Database, service: str) -> None:
    wait_for(
        lambda: node.admin("POST", "/deployments", {"uri": service}).status, {200, 201}.__contains__
    )
    made = node.admin("PUT", "/perdure/databases/main", {"properties": database.properties})
    assert made.status == 200, made


def subscribe(node: RunningNode, sink: str, table: str = "perdure_outbox") -> str:
    body = {"source": f"postgres://main/{table}", "sink": f"service://{sink}"}
    response = node.admin("POST", "/subscriptions", body)
    assert response.status == 201, response
    id: str = response.json()["id"]
    return id


def notes(node: RunningNode, key: str) -> list[int]:
    found: list[int] = json.loads(node.call(f"/Log/{key}/read").body)
    return found


def insert(connection: Any, handler: str, key: str | None, value: object) -> None:
    connection.execute(
        "insert into perdure_outbox (handler, key, input) values (%s, %s, %s)",
        (handler, key, json.dumps(value)),
    )


def rows(database: Database) -> int:
    with database.connect() as connection:
        count: int = connection.execute("select count(*) from perdure_outbox").fetchone()[0]
    return count


def describe(node: RunningNode, id: str) -> dict[str, Any]:
    found: dict[str, Any] = node.admin("GET", f"/perdure/subscriptions/{id}").json()
    return found
