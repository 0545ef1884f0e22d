"""The directory store's temporary files, and its listings of directories that it can't read."""

import errno
import fcntl
import os
from pathlib import Path

import pytest

from perdure.core.errors import ObjectStoreRefused, ObjectStoreUnavailable
from perdure.storage.disk import OsFile
from perdure.storage.object_store import DirectoryStore


def keys(store: DirectoryStore, prefix: str = "") -> list[str]:
    return [item.key for item in store.list(prefix)]


def make_unreadable(monkeypatch: pytest.MonkeyPatch, folder: Path, code=errno.EACCES) -> None:
    """Makes listing a folder fail. Changing its mode wouldn't affect tests that run as root."""
    scandir = os.scandir

    def refuse(path):
        if path == folder:
            raise OSError(code, os.strerror(code), str(path))
        return scandir(path)

    monkeypatch.setattr(os, "scandir", refuse)


def test_writers_without_a_shared_lock_keep_their_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sync, rivals = OsFile.sync_data, [DirectoryStore(tmp_path)]

    def let_rival_write(file: OsFile) -> None:
        if rivals:
            rivals.pop().put("b", b"second")
        sync(file)

    monkeypatch.setattr(fcntl, "flock", lambda *_: None)
    monkeypatch.setattr(OsFile, "sync_data", let_rival_write)
    store = DirectoryStore(tmp_path)
    store.put("a", b"first")
    assert [store.get(key).content for key in keys(store)] == [b"first", b"second"]


@pytest.mark.parametrize("name", [".writing", ".writing-0123456789abcdef"])
def test_temporary_file_is_deleted_only_once_it_is_old(tmp_path: Path, name: str) -> None:
    store, leftover = DirectoryStore(tmp_path), tmp_path / name
    leftover.write_bytes(b"half of")
    store.put("a", b"")
    assert leftover.read_bytes() == b"half of"
    assert keys(store) == ["a"]
    for path in tmp_path.iterdir():
        os.utime(path, (0, 0))
    store.put("b", b"")
    assert sorted(os.listdir(tmp_path)) == [".lock", "a", "b"]


def test_failed_rename_leaves_no_temporary_file(tmp_path: Path) -> None:
    store = DirectoryStore(tmp_path)
    store.put("a/b", b"")
    with pytest.raises(ObjectStoreUnavailable):
        store.put("a", b"")
    assert sorted(os.listdir(tmp_path)) == [".lock", "a"]


@pytest.mark.parametrize("folder", ["", "p", "p/0"])
@pytest.mark.parametrize(
    ("code", "error"), [(errno.EACCES, ObjectStoreRefused), (errno.EIO, ObjectStoreUnavailable)]
)
def test_unreadable_directory_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str, code: int, error: type[Exception]
) -> None:
    store = DirectoryStore(tmp_path)
    store.put("p/0/a", b"")
    make_unreadable(monkeypatch, tmp_path / folder, code)
    with pytest.raises(error, match=os.strerror(code)):
        keys(store)


def test_destination_that_is_a_file_is_an_error(tmp_path: Path) -> None:
    DirectoryStore(tmp_path).put("a", b"")
    assert keys(DirectoryStore(tmp_path), "a/") == []
    with pytest.raises(ObjectStoreUnavailable, match=os.strerror(errno.ENOTDIR)):
        keys(DirectoryStore(tmp_path / "a"), "sets/")


@pytest.mark.parametrize(("folder", "prefix"), [("lost+found", ""), (".Trash", ""), ("q", "p")])
def test_unrelated_directories_are_not_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, folder: str, prefix: str
) -> None:
    store = DirectoryStore(tmp_path)
    store.put("p/a", b"")
    (tmp_path / folder).mkdir()
    make_unreadable(monkeypatch, tmp_path / folder)
    assert keys(store, prefix) == ["p/a"]


def test_missing_directory_is_empty(tmp_path: Path) -> None:
    assert keys(DirectoryStore(tmp_path / "missing")) == []
    assert keys(DirectoryStore(tmp_path), "sets/") == []
