"""A node's data directory, with its lock and identity marker.

``<base>/<node name>`` contains ``LOCK``, ``MARKER`` (JSON), ``wal/`` and ``partitions/<id>/``. A
single node stores its metadata in ``metadata/``, while a cluster's metadata member uses
``metadata-member/``. The marker is replaced atomically and durably.
"""

import json
import os
import re
import zlib
from pathlib import Path

import msgspec
from msgspec.structs import asdict

from perdure.core.errors import (
    DataDirectoryDamaged,
    DataDirectoryForeign,
    DataDirectoryLocked,
    DataDirectoryTooNew,
    DataDirectoryUnwritable,
    DiskFull,
)
from perdure.storage.disk import (
    LOCK,
    Disk,
    DiskFullError,
    FolderLock,
    OsDisk,
    avoid_copy_on_write,
    make_durable_folder,
)

DIRECTORY_FORMAT_VERSION = 1
MARKER = "MARKER"
PARTITIONS_FOLDER = "partitions"
COPIES_FOLDER = "copies"  # staging area for snapshot uploads and downloads
MEMBER_FOLDER = "metadata-member"
RUNS_FILE = "RUNS"  # only on a single node that has had a snapshot destination
DESTINATION_FILE = "DESTINATION"  # the snapshot destination of the last start
QUORUM_FILE = "quorum"
PROMOTION_PLAN = "formation"
SINGLE_NODE_REGISTER = "metadata/cluster"
_PROCESS_SUFFIX = re.compile(r"-p\d+$")


class Marker(msgspec.Struct, frozen=True, kw_only=True):
    """The contents of the ``MARKER`` file, which identifies a data directory.

    ``fingerprint`` and ``storage_uuid`` are 32 hex digits each.
    """

    format: int
    cluster: str
    fingerprint: str
    node_id: int
    node: str
    storage_uuid: str
    generation: int


def lock_folder(root: Path) -> FolderLock:
    """Creates the folder if necessary, and locks it for this process.

    Raises:
        DataDirectoryLocked: Another process holds the lock.
        DataDirectoryUnwritable: The folder or its lock file can't be created.
    """
    try:
        make_durable_folder(root.absolute())
        if not any(root.iterdir()):
            avoid_copy_on_write(root)
        lock = FolderLock(root)
    except OSError as error:
        raise no_access(root, error) from error
    if not lock.try_acquire():
        holder = lock.holder()
        lock.release()
        raise DataDirectoryLocked(
            f"{root} is in use by process {holder or 'unknown'}: stop it, or choose another "
            "--base-dir or --node-name"
        )
    return lock


def nodes_beside(root: Path) -> list[str]:
    """Returns the names of other nodes whose data directories are siblings of ``root``.

    Engine processes of the same server, such as ``n1`` and ``n1-p2``, don't count as other nodes.
    """
    try:
        entries = sorted(root.parent.iterdir())
    except OSError:
        return []  # it doesn't exist yet, or can't be read
    machine = _PROCESS_SUFFIX.sub("", root.name)
    others = (each for each in entries if _PROCESS_SUFFIX.sub("", each.name) != machine)
    return [each.name for each in others if (each / MARKER).is_file()]


def stopped_nodes_beside(root: Path) -> list[str]:
    """Like ``nodes_beside``, but omits nodes that appear to be running.

    This checks process ids instead of probing the locks, because a probe could prevent a starting
    node from acquiring its lock.
    """
    return [name for name in nodes_beside(root) if not _is_run_elsewhere(root.parent / name)]


def _is_run_elsewhere(root: Path) -> bool:
    try:
        process = int((root / LOCK).read_text())
        if process != os.getpid():  # In a container, the previous process may have had our id.
            os.kill(process, 0)  # only checks that it exists
            return True
    except PermissionError:
        return True  # it belongs to another user
    except (OSError, ValueError):
        pass
    return False


def no_access(root: Path, error: OSError) -> DataDirectoryUnwritable:
    """Converts an ``OSError`` from opening a data directory into an actionable error."""
    return DataDirectoryUnwritable(
        f"can't write to {error.filename or root} ({error.strerror}): change its owner to the user "
        f"that runs perdure (uid {os.geteuid()}), or choose another --base-dir"
    )


def open_disk(root: Path) -> OsDisk:
    """Returns a ``Disk`` rooted at the data directory."""
    return OsDisk(root)


def read_marker(disk: Disk) -> Marker | None:
    """Reads and verifies the ``MARKER`` file. Returns None if the data directory was never used.

    Raises:
        DataDirectoryTooNew: A later release wrote the file.
        DataDirectoryDamaged: The file is corrupt, or is missing although the directory has data.
    """
    if not disk.exists(MARKER):
        if any(disk.exists(folder) for folder in ("wal", PARTITIONS_FOLDER)):
            raise DataDirectoryDamaged(
                f"the data directory contains data but no {MARKER}: restore that file, or delete "
                "the data directory"
            )
        return None
    try:
        document = json.loads(disk.read_file(MARKER))
        version = document["format"]
        if isinstance(version, int) and version > DIRECTORY_FORMAT_VERSION:
            raise DataDirectoryTooNew(
                f"the data directory has format {version}, but this release reads up to "
                f"{DIRECTORY_FORMAT_VERSION}: start the release that wrote it, or a later one"
            )
        checksum = document.pop("checksum")
        marker = Marker(**document)
    except (ValueError, KeyError, TypeError) as error:
        raise DataDirectoryDamaged(f"{MARKER} can't be read: {error}") from error
    if checksum != _checksum(marker):
        raise DataDirectoryDamaged(
            f"{MARKER} has an invalid checksum: it was edited or damaged. Restore it from a backup"
        )
    return marker


def write_marker(disk: Disk, marker: Marker) -> None:
    """Writes the data directory's ``MARKER`` file atomically and durably, with a checksum.

    Raises:
        DiskFull: The disk is full. The existing file is left unchanged.
    """
    document = {**asdict(marker), "checksum": _checksum(marker)}
    try:
        disk.replace(MARKER, json.dumps(document, indent=2).encode() + b"\n")
    except DiskFullError as error:
        raise DiskFull(
            f"there is no disk space for the file {MARKER} ({error.strerror}): free some space"
        ) from error


def check_owner(marker: Marker, cluster: str, node: str) -> None:
    """Raises ``DataDirectoryForeign`` unless the marker matches this cluster and node name."""
    if (marker.cluster, marker.node) != (cluster, node):
        raise DataDirectoryForeign(
            f"the data directory belongs to node {marker.node!r} of cluster {marker.cluster!r}, "
            f"but this process is node {node!r} of cluster {cluster!r}: check node-name and "
            "cluster-name, or choose another --base-dir"
        )


def check_not_clustered(disk: Disk) -> None:
    """Raises ``DataDirectoryForeign`` if the directory belongs to a cluster node."""
    if disk.exists(MEMBER_FOLDER) or disk.exists(QUORUM_FILE):
        raise DataDirectoryForeign(
            "the data directory belongs to a node of a cluster: set cluster.members as before"
        )
    if disk.exists(PROMOTION_PLAN):
        raise DataDirectoryForeign(
            "the data directory was promoted to the first node of a cluster: set cluster.members "
            "and start it, or undo the promotion with `perdure cluster promote --undo`"
        )


def check_promoted(disk: Disk, number: int | None) -> None:
    """Checks that a cluster node can use the data directory.

    A directory created by a single-node server must first be converted with ``perdure cluster
    promote``. ``number`` is the node's 1-based position in ``cluster.members``, and only affects
    the advice in the error message.

    Raises:
        DataDirectoryForeign: The directory belongs to a single node that hasn't been promoted.
    """
    if disk.exists(SINGLE_NODE_REGISTER) and not disk.exists(PROMOTION_PLAN):
        advice = (
            "to make it the first node of the cluster, run `perdure cluster promote` with these "
            "settings"
            if number == 1
            else "only the first node of cluster.members may have data. Choose another --base-dir"
        )
        raise DataDirectoryForeign(f"the data directory belongs to a single node: {advice}")


def _checksum(marker: Marker) -> str:
    text = json.dumps(asdict(marker), sort_keys=True)
    return f"{zlib.crc32(text.encode()):08x}"
