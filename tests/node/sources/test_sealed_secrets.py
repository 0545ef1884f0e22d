"""Encrypting the secrets in the cluster rules, including those that 0.13.0 has stored."""

import asyncio
from pathlib import Path

import pytest
from tests.simulation.harness.environment.loop import run

from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import NotImplementedHere
from perdure.core.task_set import TaskSet
from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.ruleset.register import Ruleset
from perdure.node.ruleset.store import RuleStore
from perdure.node.runtime.secret_sealing import SecretSealing
from perdure.node.sources import edits
from perdure.node.sources.interface import SourceUnavailable
from perdure.node.sources.restored_secrets import with_secrets
from perdure.node.sources.sealed_secrets import has_plain_secrets, seal_secrets, unseal
from perdure.storage.disk import OsDisk

ADDRESS = "postgres/main"
PROPERTIES = {"host": "db", "user": "a b", "password": "pässword\0"}


def sealed(properties: dict[str, str]) -> Connection:
    ruleset = Ruleset(signing_key=b"key", connections={ADDRESS: Connection(properties=properties)})
    return seal_secrets(ruleset).connections[ADDRESS]


def test_only_plain_secrets_are_encrypted_and_always_alike() -> None:
    row = sealed(PROPERTIES)
    assert "pässword" not in repr(row)
    assert unseal(row.properties, b"key") == PROPERTIES
    assert sealed(PROPERTIES) == row == sealed(row.properties)
    for value in ("env:PGPASSWORD", "file:/run/password", ""):
        assert sealed({"password": value}).properties == {"password": value}


def test_another_key_asks_for_the_password_with_the_whole_command() -> None:
    subscription = Subscription(
        source="postgres://main/outbox", sink="", options={}, created=0, version=0, created_at_ms=0
    )
    with pytest.raises(SourceUnavailable) as raised:
        with_secrets(subscription, sealed(PROPERTIES), b"another")
    assert "`perdure databases put main host=db 'password=***' 'user=a b'`" in str(raised.value)


def test_stored_secrets_are_encrypted_once_the_upgrade_allows_it(tmp_path: Path) -> None:
    is_upgraded = False

    def check_version(version: int, feature: str) -> None:
        if not is_upgraded:
            raise NotImplementedHere(feature)

    async def work() -> None:
        nonlocal is_upgraded
        tasks = TaskSet()
        store = RuleStore(FileMetadata(OsDisk(tmp_path)), lambda _, task: tasks.start(task))
        await store.open(SystemEntropy())
        SecretSealing(store, check_version, lambda _, task: tasks.start(task)).start(
            is_read_only=False
        )
        row = Connection(properties=PROPERTIES)
        await store.change(lambda ruleset: edits.add_connection(ruleset, ADDRESS, row))
        await asyncio.sleep(60)
        assert store.ruleset.connections == {ADDRESS: row}
        is_upgraded = True
        await asyncio.gather(*tasks)
        assert not has_plain_secrets(store.ruleset)
        assert store.ruleset.version == 2  # so the partitions replace their rows

    run(0, lambda _: work())
