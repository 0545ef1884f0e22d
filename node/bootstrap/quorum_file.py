"""The ``quorum`` file in the data directory, which identifies the node's metadata quorum."""

import msgspec

from perdure.cluster.metadata.raft.configuration import Quorums
from perdure.storage.data_directory import QUORUM_FILE
from perdure.storage.disk import Disk


def read_quorums(disk: Disk) -> Quorums:
    """Returns the node's current metadata quorum, along with any pending replacement.

    A node without a ``quorum`` file is still using the cluster's initial quorum.
    """
    if not disk.exists(QUORUM_FILE):
        return Quorums()
    return msgspec.json.decode(disk.read_file(QUORUM_FILE), type=Quorums)


def write_quorums(disk: Disk, quorums: Quorums) -> None:
    disk.replace(QUORUM_FILE, msgspec.json.encode(quorums))
