"""What a node without data does, and which destinations it may take over afterwards."""

from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.snapshot_generations import FIRST, SECOND, THIRD, restored, save_set

from perdure.core.errors import (
    DataDirectoryEmpty,
    NewerSnapshotsExist,
    SnapshotDamaged,
    SnapshotForeign,
)
from perdure.node.config.cluster_settings import ClusterConfig
from perdure.node.config.model import Config, SnapshotsConfig
from perdure.node.runtime.restore_setup import check_first_start, plan_restore
from perdure.node.snapshots.destination.generations import read_generations
from perdure.node.snapshots.destination.takeover import take_over
from perdure.node.snapshots.formats.snapshot_files import claim_prefix, put_set
from perdure.storage.object_store import DirectoryStore


def settings(
    destination: Path | None,
    source: Path | None = None,
    name: str | None = None,
    discard: str | None = None,
) -> Config:
    return Config(
        snapshots=SnapshotsConfig(destination=f"file://{destination}" if destination else None),
        cluster=ClusterConfig(
            restore_from=f"file://{source}" if source else None,
            restore_set=name,
            restore_discard=discard,
        ),
    )


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore(tmp_path)


def test_empty_node_starts_only_without_a_backup(store: DirectoryStore, tmp_path: Path) -> None:
    config = replace(settings(tmp_path), cluster_name="my shop")
    check_first_start(config)
    claim_prefix(store, FIRST)
    check_first_start(config)
    restored(store, SECOND, save_set(store, FIRST, 10))  # the newest generation has no set yet
    with pytest.raises(DataDirectoryEmpty, match=r"snapshots restore .* 'cluster-name=my shop'"):
        check_first_start(config)


def test_newest_generation_wins_despite_its_clock(store: DirectoryStore, tmp_path: Path) -> None:
    old = save_set(store, FIRST, 50)
    new = save_set(restored(store, SECOND, old), SECOND, 20)
    backup, _ = plan_restore(settings(tmp_path, tmp_path))
    assert (backup.document, backup.generation.number) == (new, 2)
    with pytest.raises(NewerSnapshotsExist, match="must be erased again"):
        plan_restore(settings(tmp_path, tmp_path, old.name))


def test_outdated_source_is_refused(tmp_path: Path) -> None:
    source, destination = tmp_path / "a", tmp_path / "b"
    save_set(DirectoryStore(source), FIRST, 10)
    save_set(DirectoryStore(destination), SECOND, 10)  # as after a split
    plan_restore(settings(destination, source))
    newer = save_set(DirectoryStore(destination), SECOND, 20)
    with pytest.raises(NewerSnapshotsExist, match=f"restore-discard={newer.name}"):
        plan_restore(settings(destination, source))


@pytest.mark.slow
def test_accepted_loss_covers_only_the_named_set(store: DirectoryStore, tmp_path: Path) -> None:
    old, new = save_set(store, FIRST, 10), save_set(store, FIRST, 20)
    config = settings(tmp_path, tmp_path, old.name, discard=new.name)
    backup, takeover = plan_restore(config)
    assert backup.document == old
    assert take_over(store, takeover, SECOND, 0) is not None
    save_set(restored(store, THIRD, old), THIRD, 30)
    with pytest.raises(NewerSnapshotsExist):
        plan_restore(config)


def test_copy_of_an_older_set_cant_take_over(store: DirectoryStore, tmp_path: Path) -> None:
    old, _ = save_set(store, FIRST, 10), save_set(store, FIRST, 20)
    _, takeover = plan_restore(settings(None, tmp_path, old.name))
    with pytest.raises(SnapshotForeign, match="haven't accepted its loss"):
        take_over(store, takeover, SECOND, 0)


def test_running_cluster_keeps_its_destination(store: DirectoryStore, tmp_path: Path) -> None:
    save_set(store, FIRST, 10)
    _, takeover = plan_restore(settings(tmp_path, tmp_path))
    save_set(store, FIRST, 20)
    with pytest.raises(SnapshotForeign, match="still running"):
        take_over(store, takeover, SECOND, 0)
    assert len(read_generations(store)) == 1


def test_only_one_of_two_restores_takes_over(store: DirectoryStore, tmp_path: Path) -> None:
    save_set(store, FIRST, 10)
    _, takeover = plan_restore(settings(tmp_path, tmp_path))
    assert take_over(store, takeover, SECOND, 0) == take_over(store, takeover, SECOND, 1)
    with pytest.raises(SnapshotForeign, match="another cluster"):
        take_over(store, takeover, THIRD, 0)
    assert take_over(DirectoryStore(tmp_path / "empty"), takeover, THIRD, 0) is None


def test_incomplete_set_is_refused(store: DirectoryStore, tmp_path: Path) -> None:
    put_set(store, replace(save_set(store, FIRST, 10), created_ms=11, members=()))
    with pytest.raises(SnapshotDamaged, match="is incomplete"):
        plan_restore(settings(tmp_path, tmp_path))
