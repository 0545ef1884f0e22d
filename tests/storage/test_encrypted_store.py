"""Objects that are encrypted before they leave the machine."""

from base64 import b64encode
from collections.abc import Sequence
from pathlib import Path

import pytest

from perdure.core.entropy import SystemEntropy
from perdure.core.errors import InvalidConfiguration, ObjectStoreRefused, SnapshotDamaged
from perdure.storage.encrypted_store import SealedStore, read_sealing_keys
from perdure.storage.object_store import ABSENT, ConditionFailed, DirectoryStore, Match

OLD, NEW = b"o" * 32, b"n" * 32


@pytest.fixture
def bucket(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore(tmp_path / "bucket")


def sealed(bucket: DirectoryStore, keys: Sequence[bytes]) -> SealedStore:
    return SealedStore(bucket, keys, SystemEntropy())


def read_raw(bucket: DirectoryStore, key: str) -> bytes:
    found = bucket.get(key)
    assert found is not None
    return found.content


@pytest.mark.parametrize("content", [b"", b"x", b"private" * 10_000])
def test_content_is_readable_only_with_the_key(bucket: DirectoryStore, content: bytes) -> None:
    store = sealed(bucket, [OLD])
    etag = store.put("a/b", content, ABSENT)
    found = store.get("a/b")
    assert found is not None and (found.content, found.etag) == (content, etag)
    raw = read_raw(bucket, "a/b")
    assert b"private" not in raw and len(raw) > len(content)
    store.put("a/b", content, Match(etag))
    assert read_raw(bucket, "a/b") != raw  # no two seals are the same
    with pytest.raises(ConditionFailed):
        store.put("a/b", content, Match(etag))
    for keys in ([], [NEW]):
        with pytest.raises(ObjectStoreRefused, match=r"snapshots\.key-file"):
            sealed(bucket, keys).get("a/b")


def test_keys_are_replaced_one_after_the_other(bucket: DirectoryStore) -> None:
    bucket.put("first", b"from before")
    sealed(bucket, [OLD]).put("second", b"old")
    both = sealed(bucket, [NEW, OLD])
    both.put("third", b"new")
    contents = [found.content for key in ("first", "second", "third") if (found := both.get(key))]
    assert contents == [b"from before", b"old", b"new"]
    with pytest.raises(ObjectStoreRefused):
        sealed(bucket, [NEW]).get("second")


def test_changed_and_exchanged_objects_are_refused(bucket: DirectoryStore) -> None:
    store = sealed(bucket, [OLD])
    store.put("one", b"1")
    raw = read_raw(bucket, "one")
    for changed in (raw[:-1], raw[:-1] + bytes([raw[-1] ^ 1]), raw[:40]):
        bucket.put("one", changed)
        with pytest.raises(SnapshotDamaged, match="changed"):
            store.get("one")
    bucket.put("two", raw)
    with pytest.raises(SnapshotDamaged, match="changed"):
        store.get("two")
    assert [each.key for each in store.list("")] == ["one", "two"]
    store.delete("two")
    assert store.get("two") is None


def test_key_file_has_a_key_on_each_line(tmp_path: Path) -> None:
    file = tmp_path / "keys"
    new, old = b64encode(NEW).decode(), b64encode(OLD).decode()
    file.write_text(f"# of 2027\n{new}\n\n {old} \n")
    assert read_sealing_keys(file) == [NEW, OLD]
    for content, named in (
        ("", "no key"),
        ("secret-text", "line 1"),
        (f"{new}\n{old[:-4]}", "line 2"),
    ):
        file.write_text(content)
        with pytest.raises(InvalidConfiguration, match=named) as refused:
            read_sealing_keys(file)
        assert "secret-text" not in str(refused.value)
    with pytest.raises(InvalidConfiguration, match="can't be read"):
        read_sealing_keys(tmp_path / "missing")
