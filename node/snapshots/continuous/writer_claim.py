"""The register that names the one node that may add to a cluster's backup.

A restore follows only the newest set's chain. Every set therefore claims the register before its
cut, and a writer checks the claim after each mark. This orders all sets and marks, even if two
nodes believe that they are the controller.
"""

import msgspec

from perdure.cluster.metadata.register_store import MetadataStore, Versioned
from perdure.cluster.protocol.log_types import NodeId
from perdure.core.errors import SnapshotsUnavailable
from perdure.node.snapshots.formats.saved_registers import WRITER_KEY


class WriterClaim(msgspec.Struct, frozen=True):
    """The register's value. The defaults stand for a register that doesn't exist yet."""

    # Rises with every set that doesn't continue a chain.
    number: int = 0
    node: NodeId = NodeId(0)
    # The timestamp of the last set that was begun. It rises even if the nodes' clocks differ.
    set_ms: int = 0


def decode_claim(stored: Versioned | None) -> WriterClaim:
    return msgspec.msgpack.decode(stored.value, type=WriterClaim) if stored else WriterClaim()


def next_claim(current: WriterClaim, held: int | None, node: NodeId, now_ms: int) -> WriterClaim:
    """Returns the claim for a new set. ``held`` is the number of the node's own chain, if any."""
    number = current.number if current.number == held else current.number + 1
    return WriterClaim(number, node, max(now_ms, current.set_ms + 1))


async def claim_set(
    metadata: MetadataStore, held: int | None, node: NodeId, now_ms: int
) -> WriterClaim:
    """Writes and returns the ``next_claim``.

    Raises:
        PerdureError: Another node was faster, or the metadata is unavailable.
    """
    stored = await metadata.get(WRITER_KEY)
    claim = next_claim(decode_claim(stored), held, node, now_ms)
    version = stored.version if stored is not None else None
    outcome = await metadata.cas(WRITER_KEY, version, msgspec.msgpack.encode(claim))
    if not isinstance(outcome, Versioned) and decode_claim(await metadata.get(WRITER_KEY)) != claim:
        raise SnapshotsUnavailable("the set couldn't be registered in the cluster's metadata")
    return claim
