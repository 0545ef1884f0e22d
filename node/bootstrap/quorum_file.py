"""The data directory's ``quorum`` file, which records the metadata quorum that the node uses."""

import msgspec

from perdure.cluster.metadata.raft.configuration import Quorums
from perdure.storage.data_directory import QUORUM_FILE
from perdure.storage.disk import Disk


def read_quorums(disk: Disk) -> Quorums:
    """Reads which metadata quorum the node uses, and which one it is moving to, if any.

    A node without a ``quorum`` file is still using the cluster's initial quorum.
    """
    if not disk.exists(QUORUM_FILE):
        return Quorums()
    return msgspec.json.decode(disk.read_file(QUORUM_FILE), type=Quorums)


def write_quorums(disk: Disk, quorums: Quorums) -> None:
    disk.replace(QUORUM_FILE, msgspec.json.encode(quorums))
