"""A node doesn't back up to its own disk in place of a volume that isn't mounted."""

import pytest

from perdure.core.errors import ObjectStoreRefused
from perdure.node.snapshots.destination.volumes import check_mounted, is_on_another_volume
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner, claim_prefix
from perdure.storage.object_store import DirectoryStore


def test_only_a_directory_on_another_file_system_is_on_another_volume(tmp_path):
    assert is_on_another_volume("file:///dev/not/yet/created", tmp_path)
    assert not is_on_another_volume((tmp_path / "not yet created").as_uri(), tmp_path)
    assert not is_on_another_volume("s3://bucket/dev", tmp_path)


def test_own_disk_is_refused_unless_the_backup_has_moved_there(tmp_path):
    store, url = DirectoryStore(tmp_path), tmp_path.as_uri()
    with pytest.raises(ObjectStoreRefused, match="Mount that volume"):
        check_mounted(store, url, tmp_path)
    owner = SnapshotOwner(fingerprint="ab" * 16, cluster="shop", partition_count=1, software="")
    claim_prefix(store, owner)
    check_mounted(store, url, tmp_path)
