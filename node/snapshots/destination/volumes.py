"""Notices when a backup's volume isn't mounted, so that its path leads to the node's own disk."""

from contextlib import suppress
from pathlib import Path
from urllib.parse import unquote, urlsplit

from perdure.core.errors import ObjectStoreRefused
from perdure.node.snapshots.formats.snapshot_files import read_owner
from perdure.storage.object_store import ObjectStore


def is_on_another_volume(url: str, data_folder: Path) -> bool:
    """Returns whether a destination is a directory on another file system than the node's data."""
    if (parts := urlsplit(url)).scheme != "file":
        return False
    path = Path(unquote(parts.path))
    for each in (path, *path.parents):  # The directory may not exist yet.
        with suppress(OSError):
            return each.stat().st_dev != data_folder.stat().st_dev
    return False


def check_mounted(store: ObjectStore, url: str, data_folder: Path) -> None:
    """Checks a destination that used to be on another volume.

    Raises:
        ObjectStoreRefused: It is on the node's own disk now, and the backup hasn't moved with it.
    """
    if not is_on_another_volume(url, data_folder) and read_owner(store) is None:
        raise ObjectStoreRefused(
            f"{url} is empty and on this node's own disk, but used to be on another volume. Mount "
            "that volume, or choose a new snapshots.destination"
        )
