"""The RPC messages that nodes exchange to take snapshot sets and increments."""

from perdure.cluster.protocol.message_codec import Message, Request
from perdure.node.snapshots.backup_position import Position
from perdure.node.snapshots.formats.snapshot_format import ChainPosition, SetMember
from perdure.node.snapshots.sets.consistent_cut import MessageCounters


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
    # The limit of the snapshot's pause.
    pause_ms: int = 0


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


class AppliedLsns(Message, frozen=True, tag=0x04F2):
    """The applied LSNs of partitions that the sender leads."""

    lsns: dict[int, int]


class GetApplied(Request[AppliedLsns], frozen=True, tag=0x04F3):
    """Asks a node for the LSNs of all partitions that it leads, without pausing them."""


class Mark(Request[AppliedLsns], frozen=True, tag=0x04F4):
    """Asks a leader to pause partitions briefly, and to report their LSNs."""

    token: int
    partitions: tuple[int, ...]
    # When to resume without an ``Unmark``.
    pause_ms: int = 0


class Unmarked(Message, frozen=True, tag=0x04F5):
    """Confirms that a leader stayed paused, and that it still leads."""

    pause_us: int


class Unmark(Request[Unmarked], frozen=True, tag=0x04F6):
    """Ends the pause of the mark with the same token."""

    token: int


class BackupNotice(Message, frozen=True, tag=0x04F7):
    """The writer's report to all nodes of what a restore would recover."""

    claim_number: int
    saved: Position | None
    has_set: bool
    upload_failure: str | None
    mark_failure: str | None


class BackupWanted(Message, frozen=True, tag=0x04F8):
    """Asks the writer for an increment now, because the sender is stopping."""


class PendingIncrements(Message, frozen=True, tag=0x04F9):
    """The increments that the sender is uploading or filling."""

    positions: tuple[ChainPosition, ...]


class GetPendingIncrements(Request[PendingIncrements], frozen=True, tag=0x04FA):
    """Asks the writer which increments are on their way, because they may hold erased data."""


class SetCreated(Message, frozen=True, tag=0x04FB):
    """Names the set that the controller has saved on request."""

    name: str


class CreateSet(Request[SetCreated], frozen=True, tag=0x04FC):
    """Asks the controller to take a set."""
