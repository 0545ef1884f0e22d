"""Compares a recovery with a restore, because survivors that were down may be behind the backup."""

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING

import msgspec

from perdure.admin.maintenance.recovery import RecoveryPlan, examine_close, replica_reports
from perdure.admin.maintenance.unsafe_close import UnsafeCloser
from perdure.cluster.protocol.recovery import may_lose_records
from perdure.cluster.protocol.zone_quorum import give_up
from perdure.core.errors import MembershipRefused, PerdureError
from perdure.core.limits import RECOVERY_STORE_MS
from perdure.core.task_supervisor import run_together
from perdure.core.timestamps import format_time
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet

if TYPE_CHECKING:  # a single node starts faster without this import
    from perdure.cluster.control.control_plane import ControlPlane
    from perdure.node.snapshots.scheduler import SnapshotScheduler


class BackupComparison(msgspec.Struct, frozen=True):
    """How the survivors compare with the newest snapshot set and its increments."""

    # Empty if the survivors have everything that the set has.
    warning: str = ""
    is_restore_better: bool = False
    # Why the comparison isn't possible yet, if it isn't.
    waiting_for: str = ""

    def check(self) -> None:
        """Raises ``MembershipRefused`` if a restore would lose less than the recovery."""
        if self.is_restore_better:
            raise MembershipRefused(self.warning)


async def compare_with_backup(
    plane: "ControlPlane", closer: UnsafeCloser, plan: RecoveryPlan, scheduler: "SnapshotScheduler"
) -> BackupComparison:
    """Compares the records that ``plan`` would keep with those that a restore would recover.

    An unusable object store causes only a warning, since the same disaster may have destroyed it.
    """
    try:
        async with asyncio.timeout(RECOVERY_STORE_MS / 1000):
            document = await scheduler.read_newest()
    except (PerdureError, TimeoutError) as error:
        reason = str(error) or "the object store doesn't respond"
        return BackupComparison(f"the snapshots may be newer, but can't be read: {reason}")
    if document is None:
        return BackupComparison()
    membership = plane.membership
    await membership.refresh()
    nodes = membership.nodes | {node: give_up(each) for node, each in plan.lost.items()}

    async def last_lsn(partition: int, saved_lsn: int) -> int | str:
        meta = membership.partitions[partition]
        if meta.allowed is None and may_lose_records(nodes, meta):
            examined = await examine_close(plane, closer, partition, meta, nodes)
            return examined if isinstance(examined, str) else examined.tail_lsn - 1
        reports = replica_reports(plane, partition).values()
        return max([saved_lsn, *(report.applied_lsn for report in reports if report)])

    members = document.members
    results = await run_together(*(last_lsn(m.partition, m.snapshot.lsn) for m in members))
    surviving: dict[int, int] = {}
    for member, result in zip(members, results, strict=True):
        if isinstance(result, str):
            return BackupComparison(waiting_for=f"partition {member.partition}: {result}")
        surviving[member.partition] = result
    return compare_lsns(document, surviving)


def compare_lsns(document: SnapshotSet, surviving: Mapping[int, int]) -> BackupComparison:
    """Compares a set with the last surviving LSN of each partition."""
    leads = [member.snapshot.lsn - surviving[member.partition] for member in document.members]
    only_saved = sum(lead for lead in leads if lead > 0)
    only_surviving = -sum(lead for lead in leads if lead < 0)
    if not only_saved:
        return BackupComparison()
    facts = (
        f"the backup of {format_time(document.cut_ms or document.created_ms)}, which is based on "
        f"the snapshot set {document.name}, has "
        f"{only_saved} of the records that the survivors lack"
    )
    if only_saved <= only_surviving:
        return BackupComparison(
            f"{facts}, but a restore would lose {only_surviving} that only the survivors have"
        )
    return BackupComparison(
        f"{facts}, while the survivors have {only_surviving or 'none'} that it lacks. A "
        "restore loses less data: stop the survivors, and start a new cluster with "
        "cluster.restore-from. To recover anyway, add --ignore-snapshots",
        is_restore_better=True,
    )
