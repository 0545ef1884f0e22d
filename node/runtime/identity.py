"""Identity of a running node: its cluster, its id and its generation."""

import msgspec

from perdure.cluster.protocol.log_types import Member, NodeId, Writer


class Identity(msgspec.Struct, frozen=True, kw_only=True):
    """Uniquely identifies this process over the lifetime of the cluster."""

    cluster: str
    # The cluster's 16-byte id.
    fingerprint: bytes
    node: str
    node_id: int
    # The disk's 16-byte id.
    storage_uuid: bytes
    generation: int
    incarnation: int
    partition_count: int
    installation: str = ""  # see ``ClusterMeta``

    @property
    def writer(self) -> Writer:
        """This process's identity as a writer of the replicated log."""
        return Writer(NodeId(self.node_id), self.generation, self.incarnation)

    @property
    def member(self) -> Member:
        """The node ID and disk ID that identify this node's copy of the replicated log."""
        return Member(NodeId(self.node_id), self.storage_uuid)
