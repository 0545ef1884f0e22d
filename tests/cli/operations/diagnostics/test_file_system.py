"""The file system of the data directory, as ``perdure doctor`` sees it."""

from pathlib import Path

import pytest

from perdure.cli.operations.diagnostics import file_system
from perdure.cli.operations.diagnostics.file_system import check_file_system, file_system_of
from perdure.cli.operations.diagnostics.findings import Level

_MOUNTS = """\
22 1 8:1 / / rw,relatime - ext4 /dev/sda1 rw
30 22 0:25 / /data rw shared:1 - btrfs /dev/sdb rw,subvol=/
31 22 0:26 / /data/old rw - ext4 /dev/sdc rw
32 31 0:27 / /data/old rw - zfs pool/old rw
33 22 0:28 / /my\\040disk rw master:2 - xfs /dev/sdd rw
"""


@pytest.mark.parametrize(
    ("folder", "kind"),
    [
        ("/var/lib", "ext4"),
        ("/data/n1", "btrfs"),
        ("/database", "ext4"),
        ("/data/old/n1", "zfs"),
        ("/my disk/x", "xfs"),
    ],
)
def test_file_system_of_nearest_mount(folder: str, kind: str) -> None:
    assert file_system_of(Path(folder), _MOUNTS) == kind
    assert file_system_of(Path(folder), "") is None


@pytest.mark.parametrize(
    ("kind", "copies", "level"),
    [
        ("btrfs", True, Level.WARNING),
        ("btrfs", False, Level.OK),
        ("zfs", True, Level.NOTE),
        ("ext4", True, Level.OK),
        ("nfs4", True, Level.CRITICAL),
        ("cifs", True, Level.CRITICAL),
        ("ceph", False, Level.CRITICAL),
        ("fuse.glusterfs", False, Level.CRITICAL),
        ("9p", False, Level.CRITICAL),
        ("fuse", False, Level.WARNING),
        ("fuse.unheard-of", False, Level.WARNING),
        ("virtiofs", False, Level.WARNING),
        ("overlay", False, Level.NOTE),
        ("unheard-of", False, Level.NOTE),
    ],
)
def test_unsuitable_file_systems_are_reported(
    kind: str, copies: bool, level: Level, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    mounts = tmp_path / "mountinfo"
    mounts.write_text(f"22 1 8:1 / / rw - {kind} /dev/sda1 rw\n")
    monkeypatch.setattr(file_system, "_MOUNTS", mounts)
    monkeypatch.setattr(file_system, "copies_on_write", lambda _: copies)
    (found,) = check_file_system(tmp_path)
    assert found.level is level
    monkeypatch.setattr(file_system, "_MOUNTS", tmp_path / "missing")
    assert list(check_file_system(tmp_path)) == []
