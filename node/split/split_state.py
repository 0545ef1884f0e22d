"""The state machine for an in-place split (``perdure cluster split``).

The state is stored in a register, and updated with ``edit_register``. Each transition returns the
new state, or None to leave the register unchanged.
"""

from collections.abc import Collection
from enum import Enum

import msgspec
from msgspec.structs import replace

from perdure.core.errors import MembershipRefused
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet

# A coordinator that keeps crashing, perhaps because of the split, must not block calls forever.
COORDINATOR_STARTS_MAX = 3


class Phase(Enum):
    """The phases of a split. Cancellation is possible only in ``PAUSING`` and ``SWITCHING``."""

    PAUSING = "pausing"  # nodes run read-only, while the coordinator splits a final set
    SWITCHING = "switching"  # nodes wait in their startup, with their old data intact
    COMMITTED = "committed"  # any node rewrites the partitions' registers
    DONE = "done"
    CANCELLED = "cancelled"


Stage = tuple[str, Phase]
"""A split's id and phase. A node restarts when this differs from the one that it started in."""


class SplitState(msgspec.Struct, frozen=True, kw_only=True):
    """The state of the latest split, as stored in the ``split`` register.

    Attributes:
        timeout_ms: How long the register may stay unchanged before the split is cancelled.
        ready: The nodes that have restarted in the current phase.
        progress: The current step, or the reason for the cancellation.
        beat: A heartbeat counter, incremented while a node is working.
        document: The new snapshot set without its registers, once it has been stored.
        committed_id: The ID of the last committed split, which may precede this one.
    """

    id: str
    partitions: int
    coordinator: str
    timeout_ms: int
    phase: Phase = Phase.PAUSING
    ready: tuple[str, ...] = ()
    progress: str = ""
    beat: int = 0
    coordinator_starts: int = 0
    document: SnapshotSet | None = None
    committed_id: str = ""


def stage_of(state: SplitState | None) -> Stage | None:
    """Returns the ID and phase of the split in progress, or None if there is none."""
    if state is None or state.phase in (Phase.DONE, Phase.CANCELLED):
        return None
    return state.id, state.phase


def begin(known: SplitState | None, proposed: SplitState) -> SplitState | None:
    """Returns the initial state of the ``proposed`` split, given the stored state ``known``.

    Returns None if the request is redundant: the same split is under way or has ended, or an
    earlier split already produced that many partitions.

    Raises:
        MembershipRefused: A split into a different number of partitions is in progress.
    """
    if known is None:
        return proposed
    if stage_of(known) is None:
        is_reached = known.phase is Phase.DONE and known.partitions >= proposed.partitions
        if is_reached or known.id == proposed.id:
            return None
        return replace(proposed, committed_id=known.committed_id)
    if known.partitions != proposed.partitions:
        raise MembershipRefused(
            f"a split into {known.partitions} partitions is in progress: wait for it, or run "
            "`perdure cluster split --cancel`"
        )
    return None


def mark_ready(state: SplitState, node: str) -> SplitState | None:
    """Records that a node has restarted for the current phase.

    If the coordinator restarts too often during the pausing phase, the split is cancelled instead.
    """
    starts = state.coordinator_starts
    if node == state.coordinator and state.phase is Phase.PAUSING:
        starts += 1
        if starts > COORDINATOR_STARTS_MAX:
            return cancel(state, f"{node} kept restarting: check its log")
    return replace(state, ready=tuple(sorted({*state.ready, node})), coordinator_starts=starts)


def report(state: SplitState, progress: str) -> SplitState:
    """Returns a copy of ``state`` with the given progress and an incremented heartbeat."""
    return replace(state, progress=progress, beat=state.beat + 1)


def switch(state: SplitState, document: SnapshotSet) -> SplitState:
    """Enters the switching phase, in which nodes close the old partitions and stage the new ones.

    ``document`` is the snapshot set that contains the new partitions.
    """
    bare: SnapshotSet = replace(document, registry=b"", registers=None)
    return replace(state, phase=Phase.SWITCHING, ready=(), progress="", document=bare)


def commit(state: SplitState) -> SplitState:
    """Enters the committed phase, after which the split can't be cancelled."""
    return replace(state, phase=Phase.COMMITTED, progress="", committed_id=state.id)


def finish(state: SplitState) -> SplitState:
    """Marks the split as done, which lets the nodes start with the new partitions."""
    return replace(state, phase=Phase.DONE, ready=(), document=None)


def cancel(state: SplitState, reason: str) -> SplitState | None:
    """Cancels the split, so that nodes go back to their old partitions.

    Returns None if the split is already committed, done or cancelled.
    """
    if state.phase not in (Phase.PAUSING, Phase.SWITCHING):
        return None
    return replace(state, phase=Phase.CANCELLED, ready=(), progress=reason, document=None)


def awaited_nodes(state: SplitState, members: Collection[str]) -> list[str]:
    """Returns the nodes in ``members`` that haven't reported ready in the current phase."""
    return sorted(set(members) - set(state.ready))
