"""``perdure snapshots keys``, and how listings show pins."""

from base64 import b64encode
from pathlib import Path

import pytest
from tests.cli.terminal import Terminal
from tests.support.snapshot_sets import OWNER, add_member, make_set

from perdure.core.entropy import SystemEntropy
from perdure.node.snapshots.destination.key_rotation import INDEX, reencrypt_documents
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.pruning import pins
from perdure.storage.encrypted_store import SealedStore
from perdure.storage.object_store import DirectoryStore

OLD, NEW, SPARE = (bytes([number]) * 32 for number in range(3))


def use_keys(folder: Path, *keys: bytes) -> SealedStore:
    (folder / "keys").write_bytes(b"\n".join(map(b64encode, keys)))
    return SealedStore(DirectoryStore(folder / "bucket"), keys, SystemEntropy())


@pytest.fixture
def document(terminal: Terminal, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> SnapshotSet:
    monkeypatch.setenv("PERDURE_SNAPSHOTS__DESTINATION", f"file://{tmp_path}/bucket")
    monkeypatch.setenv("PERDURE_SNAPSHOTS__KEY_FILE", str(tmp_path / "keys"))
    store = use_keys(tmp_path, OLD)
    snapshot_files.claim_prefix(store, OWNER)
    document = make_set([add_member(store, tmp_path / "env", 0, 5)])
    snapshot_files.put_set(store, document)
    return document


def test_keys_are_listed_with_what_needs_them(
    terminal: Terminal, document: SnapshotSet, tmp_path: Path
) -> None:
    store = use_keys(tmp_path, NEW, OLD, SPARE)
    listed = terminal.type("snapshots", "keys", "--json").json["keys"]
    assert [(key["position"], key["status"], key["needed_by"]) for key in listed] == [
        (1, "current", []),
        (2, "needed", [INDEX, f"set {document.name}"]),
        (3, "unused", []),
    ]
    assert "Restart every node" in terminal.type("snapshots", "keys").err
    reencrypt_documents(store)
    use_keys(tmp_path, NEW)
    done = terminal.type("snapshots", "keys")
    assert done.code == 1
    assert "missing from the key file" in done.out
    assert document.name in done.out
    mistyped = terminal.type("snapshots", "keys", "--destination", f"file://{tmp_path}/other")
    assert "SNAP0003" in mistyped.err


def test_listings_show_the_pin_that_lasts_longest(
    terminal: Terminal, document: SnapshotSet, tmp_path: Path
) -> None:
    store = use_keys(tmp_path, OLD)
    assert "pin" not in terminal.type("snapshots", "show", "--json").json
    pins.pin_for_upgrade(store, document, 0)
    assert "until 1970-01-08T00:00:00.000Z (upgrade)" in terminal.type("snapshots", "list").out
    pins.save_pin(store, pins.make_pin(store, document, "manual", 0))
    (row,) = terminal.type("snapshots", "list", "--json").json["sets"]
    assert (row["pin"], row.get("pinned_until")) == ("manual", None)
    assert terminal.type("snapshots", "show", "--json").json["pin"] == "manual"
