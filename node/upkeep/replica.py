"""The part of a partition's replica that comparisons and trimming use."""

from typing import Protocol

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.table_digests import Digest, Hashing


class Replica(Protocol):
    """See ``PartitionReplica`` in ``node/runtime``."""

    digest: Digest
    hashing: Hashing

    @property
    def committed_lsn(self) -> int: ...

    def replace_tables(self, sources: tuple[NodeId, ...], lsn: int) -> None: ...

    def trim(self, below_lsn: int) -> None: ...
