"""Helpers for locating and decoding a partition's metadata register."""

import msgspec

from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.segment_chain import PartitionMeta


def partition_key(partition: int) -> str:
    """Returns the metadata key of a partition's register."""
    return f"p/{partition}"


def decode_meta(register: Versioned | None) -> PartitionMeta:
    """Decodes a partition's register. A missing register decodes as an empty ``PartitionMeta``."""
    if register is None:
        return segment_chain.empty()
    return msgspec.msgpack.decode(register.value, type=PartitionMeta)
