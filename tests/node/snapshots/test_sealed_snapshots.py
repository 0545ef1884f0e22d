"""Snapshots that leave the node encrypted: taken by a node, and restored with the same keys."""

import json
from base64 import b64encode
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.admin.api.running_node import RunningNode
from tests.support.planted_text import read_unpacked
from tests.support.snapshot_sets import find_set

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import InvalidConfiguration, ObjectStoreRefused
from perdure.node.config.model import Config, SnapshotsConfig
from perdure.node.runtime.snapshot_setup import open_store
from perdure.node.snapshots.restore.restore import Target, restore, verify_set

SECRET = "a private word in the state"


@pytest.mark.slow
def test_sealed_snapshots_are_taken_and_restored(tmp_path: Path) -> None:
    keys = tmp_path / "keys"
    keys.write_text(b64encode(b"k" * 32).decode())
    bucket = tmp_path / "bucket"
    wanted = SnapshotsConfig(destination=f"file://{bucket}", key_file=keys)

    def configure(config: Config) -> Config:
        return replace(config, snapshots=wanted)

    node = RunningNode(tmp_path / "data", configure=configure)
    node.start()
    try:
        assert node.admin("POST", "/deployments", {"uri": node.service}).status == 201
        id = node.send("/Keyed/one/put/send", SECRET)
        node.wait_status(id, "completed")
        taken = node.admin("POST", "/perdure/snapshots")
        assert taken.status < 300, taken
    finally:
        node.stop()
    claim = bucket / "chain.json"  # unencrypted, because it must outlive every key
    assert sorted(json.loads(claim.read_bytes())) == ["chain", "fingerprint", "format", "losses"]
    contents = [read_unpacked(path) for path in set(bucket.rglob("*")) - {claim} if path.is_file()]
    assert len(contents) > 3
    assert not any(b"Keyed" in each or b"fingerprint" in each for each in contents)

    store = open_store(wanted)
    assert store is not None
    document = find_set(store, None)
    verify_set(store, document, lambda _: None)
    target = Target(folder=tmp_path / "restored" / "n1", cluster="shop", node="n1")
    restore(store, document, target, SystemEntropy(), lambda _: None)
    assert any(SECRET.encode() in read_unpacked(path) for path in target.folder.rglob("*.mdb"))
    without = open_store(replace(wanted, key_file=None))
    assert without is not None
    with pytest.raises(ObjectStoreRefused, match=r"snapshots\.key-file"):
        find_set(without, None)


def test_unusable_keys_stop_the_start(tmp_path: Path) -> None:
    wanted = SnapshotsConfig(destination="file:///nowhere", key_file=tmp_path / "missing")
    with pytest.raises(InvalidConfiguration, match=r"snapshots\.key-file"):
        open_store(wanted)
