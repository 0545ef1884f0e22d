"""The status and the metrics report how far continuous backup is behind."""

import re
import threading
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode, request
from tests.support.polling import wait_for

from perdure.node.config.model import SnapshotsConfig
from perdure.storage.object_store import DirectoryStore

pytestmark = pytest.mark.slow


def lag_ms(node: RunningNode) -> int | None:
    return node.admin("GET", "/perdure/snapshots").json().get("backup_lag_ms")


def lag_metric(node: RunningNode) -> float:
    text = request(node.node_url, "GET", "/metrics", b"", {}).body.decode()
    (value,) = re.findall(r"^perdure_snapshots_backup_lag_seconds\S* (.+)", text, re.MULTILINE)
    return float(value)


def problems(node: RunningNode) -> str:
    return str(node.admin("GET", "/perdure/cluster").json()["problems"])


def test_hanging_store_is_reported(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    is_responding, put = threading.Event(), DirectoryStore.put

    def put_when_responding(*arguments, **options) -> str:
        is_responding.wait()
        return put(*arguments, **options)

    monkeypatch.setattr(DirectoryStore, "put", put_when_responding)
    monkeypatch.setattr("perdure.admin.maintenance.service.BACKUP_LATE_MS", 0)
    settings = SnapshotsConfig(destination=(tmp_path / "bucket").as_uri(), log_interval_ms=100)
    node = RunningNode(tmp_path / "data", configure=lambda each: replace(each, snapshots=settings))
    node.start()
    try:
        wait_for(lambda: "behind: it is waiting for a new snapshot set" in problems(node))
        is_responding.set()
        wait_for(lambda: lag_ms(node) == 0)

        is_responding.clear()
        assert node.admin("POST", "/perdure/keys", {"name": "a", "role": "admin"}).status == 201
        wait_for(lambda: "behind: the object store is slow" in problems(node))
        assert lag_ms(node) > 100
        assert lag_metric(node) > 0.1

        is_responding.set()
        wait_for(lambda: lag_metric(node) == 0 and "behind" not in problems(node))
    finally:
        is_responding.set()
        node.stop()
