"""How a single node starts when its destination has moved on without it."""

import shutil
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode
from tests.support.snapshot_generations import SECOND

from perdure.core.clock import SystemClock
from perdure.core.errors import ObjectStoreUnavailable, SnapshotForeign
from perdure.node.config.model import SnapshotsConfig
from perdure.node.snapshots.destination.generations import read_generations, start_generation
from perdure.node.upkeep.scrubber import schedule_scrub
from perdure.storage.object_store import DirectoryStore


@contextmanager
def running(folder, disk="data", bucket="bucket", **settings):
    url = bucket and (folder / bucket).as_uri()
    snapshots = SnapshotsConfig(destination=url, is_turned_off=not bucket)
    node = RunningNode(folder / disk, None, lambda c: replace(c, snapshots=snapshots, **settings))
    node.start()
    try:
        yield node
    finally:
        node.stop(is_clean=True)


def work(node):
    node._run(schedule_scrub(node.node.components.runtime.gateway, None))


def take_set(node):
    node._run(node.node.components.snapshots.scheduler.create())


def take_over(folder):
    store = DirectoryStore(folder / "bucket")
    start_generation(store, SECOND, read_generations(store)[0], None, SystemClock().now_ms())


def assert_conflict(node):
    with pytest.raises(SnapshotForeign):
        take_set(node)
    problem = node.admin("GET", "/perdure/cluster").json()["problems"][0]
    assert problem["severity"] == "critical"
    assert "new snapshots.destination" in str(problem)


@pytest.mark.slow
def test_replaced_node_starts_only_if_overruled_or_in_doubt(tmp_path):
    with running(tmp_path) as node:
        work(node)
    take_over(tmp_path)
    with running(tmp_path, read_only=True) as node:
        assert_conflict(node)
    with ExitStack() as outage:
        down = ObjectStoreUnavailable("down")
        outage.enter_context(patch.object(DirectoryStore, "get", side_effect=down))
        with running(tmp_path) as node:
            outage.close()
            assert_conflict(node)
    with pytest.raises(SnapshotForeign, match="has been replaced"), running(tmp_path):
        pass
    with running(tmp_path, bucket="new") as node:
        take_set(node)


@pytest.mark.slow
def test_node_that_has_worked_since_a_restore_keeps_serving(tmp_path):
    with running(tmp_path) as node:
        take_set(node)
        take_over(tmp_path)
        assert_conflict(node)
        work(node)
    for _ in range(2):
        with running(tmp_path) as node:
            assert_conflict(node)


@pytest.mark.slow
def test_older_copy_leaves_the_destination_untouched(tmp_path):
    def contents():
        return {p: p.read_bytes() for p in (tmp_path / "bucket").rglob("*") if p.is_file()}

    with running(tmp_path) as node:
        take_set(node)
        shutil.copytree(
            tmp_path / "data", tmp_path / "copy", ignore=shutil.ignore_patterns("*.sock")
        )
        work(node)
    before = contents()
    with running(tmp_path, "copy", bucket=None) as node:
        work(node)
    with running(tmp_path, "copy") as node:
        work(node)
        assert_conflict(node)
    assert contents() == before
    with running(tmp_path) as node:
        take_set(node)
