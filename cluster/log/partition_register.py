"""The metadata key and decoding of a partition's register."""

import msgspec

from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.segment_chain import PartitionMeta


def partition_key(partition: int) -> str:
    """Returns the metadata key of a partition's register."""
    return f"p/{partition}"


def decode_meta(register: Versioned | None) -> PartitionMeta:
    """Returns the register's value, or an empty one if there is none."""
    if register is None:
        return segment_chain.empty()
    return msgspec.msgpack.decode(register.value, type=PartitionMeta)
