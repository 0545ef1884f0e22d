"""The RPC messages that nodes exchange to take a snapshot set."""

from perdure.cluster.protocol.message_codec import Message, Request
from perdure.node.snapshots.consistent_cut import MessageCounters
from perdure.node.snapshots.snapshot_format import SetMember


class CutDone(Message, frozen=True, tag=0x040D):
    """A leader's confirmation that it has completed the step requested by ``CutStep``."""

    # One entry per partition after the *freeze* step, and empty otherwise.
    counters: tuple[MessageCounters, ...] = ()


class CutStep(Request[CutDone], frozen=True, tag=0x040E):
    """Asks a leader to run one step of a cluster-wide snapshot on the given partitions.

    ``step`` is "hold", "pause" or "freeze" (see ``cluster_barrier.py``). ``token`` is a random ID
    shared by all messages for the same snapshot.
    """

    token: int
    step: str
    partitions: tuple[int, ...]


class CutStored(Message, frozen=True, tag=0x040F):
    """A leader's response to ``StoreCut``, listing the snapshots that it has published."""

    members: tuple[SetMember, ...]


class StoreCut(Request[CutStored], frozen=True, tag=0x0410):
    """Asks a leader to upload and publish its frozen tables."""

    token: int
    # The ids of snapshots that belong to a set and must stay published.
    pinned: tuple[str, ...]


class ReleaseCut(Message, frozen=True, tag=0x0411):
    """Tells a leader to abort the snapshot identified by ``token`` and resume its partitions."""

    token: int


class SnapshotsReplaced(Message, frozen=True, tag=0x04F0):
    """Response to ``ReplaceSnapshots``."""


class ReplaceSnapshots(Request[SnapshotsReplaced], frozen=True, tag=0x04F1):
    """Asks the controller to replace all retained snapshots, because they contain erased data."""
