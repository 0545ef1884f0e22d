"""Derives a child's ID and random seed from its parent and from the call itself.

A parent that repeats a call after a restore starts the same invocation again, so the child's steps
keep their keys. Nothing here may depend on the clock, the log position or the load.
"""

import msgspec

from perdure.core.hashing import digest_of
from perdure.core.ids import InvocationId
from perdure.engine.invocations.run_identity import run_of
from perdure.engine.tables.invocations import Spec
from perdure.engine.tables.partition_store import PartitionStore

# Calls up to this position prefer the parent's partition, and the rest of a fan-out is spread. A
# call takes two positions.
_LOCAL_POSITIONS = 256
# Neighbouring calls to a service leave together, so that they share log records and flushes.
_BLOCK_POSITIONS = 128
# Work that started before apply version 9 spreads its calls one by one after this position.
_LOCAL_POSITIONS_WITHOUT_BLOCKS = 64
# Below the first generation, one call in this many leaves anyway, so that deep trees spread too.
_LEAVING_SHARE = 4


class Parent(msgspec.Struct, frozen=True):
    """The run that makes a call."""

    id: InvocationId
    spec: Spec
    store: PartitionStore
    # Prevents clients from computing the IDs of children, and thus of their awakeables.
    installation: str


class ChildIdentity(msgspec.Struct, frozen=True):
    """The values that replace a child's random ones."""

    uuid: int
    seed: int  # never 0
    bucket: int
    is_local: bool  # whether a keyless call should stay in the parent's partition


def derive_child(parent: Parent, position: int, call: tuple[object, ...]) -> ChildIdentity:
    """Identifies the child at ``position`` in its parent. ``call`` describes the requested work."""
    run, is_nested = run_of(parent.id, parent.spec), parent.spec.derived_at_ms > 0
    # After a partition has lost records, the children that it forgot may survive elsewhere, with
    # signals or a cancellation that the parent no longer knows of. They must not be reused.
    era = parent.installation, parent.store.lost_epoch
    digest = digest_of(era, parent.id, run.number, run.seed, position, call)
    # Descendants inherit the root's timestamp, which keeps their rows together on disk.
    time_ms = int.from_bytes(parent.id[8:14]) if is_nested else parent.spec.created_at_ms
    has_blocks, placement = parent.spec.has_child_blocks, digest
    is_early = position <= (_LOCAL_POSITIONS if has_blocks else _LOCAL_POSITIONS_WITHOUT_BLOCKS)
    if has_blocks and not is_early:
        block = (position - 1) // _BLOCK_POSITIONS
        placement = digest_of(era, parent.id, run.number, run.seed, block)
    return ChildIdentity(
        uuid=time_ms << 80 | int.from_bytes(digest[:10]),
        seed=int.from_bytes(digest[10:18]) or 1,
        bucket=int.from_bytes(placement[18:20]),
        is_local=is_early and (not is_nested or digest[20] % _LEAVING_SHARE > 0),
    )
