"""Disaster recovery, which lets a cluster continue after nodes have been permanently lost.

``perdure cluster recover`` first restores the metadata quorum. This module then removes the lost
nodes. If a log can't continue otherwise, the module also permits an *unsafe close*, which ends the
log's open segment without a quorum.

The next step is always determined from the metadata store, so an interrupted recovery can be run
again.
"""

from collections.abc import Sequence
from typing import TYPE_CHECKING

import msgspec

from perdure.admin.maintenance.unsafe_close import UnsafeCloser
from perdure.cluster.control.presence import absent_nodes, check_silent
from perdure.cluster.protocol import zone_quorum
from perdure.cluster.protocol.failure_detector import NodeState, ReplicaReport, Role
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Nodes, StorageState
from perdure.cluster.protocol.recovery import (
    describe_loss,
    find_lost,
    may_lose_records,
    partitions_at_risk,
)
from perdure.cluster.protocol.segment_chain import PartitionMeta, open_segment
from perdure.cluster.protocol.unsafe_close import UnsafeCloseAssessment, is_permanently_lost
from perdure.core.errors import MembershipRefused

if TYPE_CHECKING:  # a single node starts faster without this import
    from perdure.cluster.control.control_plane import ControlPlane


class RecoveryPlan(msgspec.Struct, frozen=True):
    """A plan for recovering from the permanent loss of nodes.

    ``lost`` holds the nodes that still have to be removed, and ``at_risk`` lists the partitions
    that may lose records.
    """

    lost: Nodes
    at_risk: list[int]

    def check_accepted(self, is_accepted: bool) -> None:
        """Raises MembershipRefused if data may be lost, and the operator hasn't accepted that."""
        if self.at_risk and not is_accepted:
            raise MembershipRefused(
                f"{describe_loss(self.at_risk)}. If you can't recover one of the lost disks, add "
                "--accept-data-loss"
            )


async def plan_recovery(plane: "ControlPlane", names: Sequence[str]) -> RecoveryPlan:
    """Plans a recovery from the loss of the named nodes. Nothing is modified.

    Raises:
        MembershipRefused: One of the named nodes is still running, another node that has to take
            part is down, or too much has been lost to recover.
        MetadataUnavailable: The metadata can't currently be read.
    """
    membership, state = plane.membership, plane.detector.state
    await membership.refresh()
    present = {node for node in membership.members() if state(node) is not NodeState.DEAD}
    lost = find_lost(membership.nodes, names, present)
    if running := [value.name for node, value in lost.items() if node in present]:
        raise MembershipRefused(
            f"node {running[0]!r} is not dead: stop it first, or leave it out of --lost if it has "
            "already joined with an empty disk"
        )
    await check_silent(plane.transport, absent_nodes(lost))
    for node in membership.members() if lost or not names else ():
        value = membership.nodes[node]
        has_data = not value.is_disk_lost and value.storage is not StorageState.PROVISIONING
        if has_data and node not in present and node not in lost:
            raise MembershipRefused(
                f"{value.name} must take part in the recovery, but is down: start it, or add it "
                "to --lost"
            )
    after = membership.nodes | {node: zone_quorum.give_up(each) for node, each in lost.items()}
    return RecoveryPlan(lost, partitions_at_risk(after, membership.partitions))


async def remove_lost(plane: "ControlPlane", lost: Nodes, now_ms: int) -> None:
    """Forcibly removes the lost nodes, so that the survivors can commit without them."""
    membership = plane.membership
    for node in lost:
        await membership.edit_node(node, lambda known: zone_quorum.give_up(known, now_ms))
    await membership.edit_cluster(lambda known: zone_quorum.shrink_to(known, membership.nodes))


async def reopen_logs(
    plane: "ControlPlane", closer: UnsafeCloser, plan: RecoveryPlan, by: str
) -> str:
    """Authorizes an unsafe close of the log of each partition in ``plan.at_risk``.

    The logs can then continue without the lost nodes' records. ``by`` is the operator's name, which
    is recorded with the authorization. Logs that can't be closed yet are skipped, so call this
    repeatedly.

    Returns what the recovery is waiting for, or an empty string once all partitions have a leader.
    """
    membership = plane.membership
    await membership.refresh()
    reasons: list[str] = []
    for partition in plan.at_risk:
        meta = membership.partitions[partition]
        is_open = meta.allowed is None and may_lose_records(membership.nodes, meta)
        if is_open and (reason := await _permit_close(plane, closer, partition, meta, by)):
            reasons.append(f"partition {partition}: {reason}")
    if reasons:
        return reasons[0]
    vacant = [str(number) for number in sorted(membership.partitions) if not plane.is_led(number)]
    return f"these partitions have no leader yet: {', '.join(vacant)}" if vacant else ""


def replica_reports(plane: "ControlPlane", partition: int) -> dict[NodeId, ReplicaReport | None]:
    """Returns the latest status that each of a partition's replicas has gossiped, by node.

    Nodes with a lost disk are left out. The value is None if the replica hasn't reported yet.
    """
    nodes, detector = plane.membership.nodes, plane.detector
    return {
        node: detector.replica_report(writer, partition) if writer is not None else None
        for node in plane.membership.partitions[partition].replicas.all_nodes
        if not nodes[node].is_disk_lost
        for writer in (detector.writer(node),)
    }


async def examine_close(
    plane: "ControlPlane", closer: UnsafeCloser, partition: int, meta: PartitionMeta, nodes: Nodes
) -> UnsafeCloseAssessment | str:
    """Returns where an unsafe close would end a log, or why that isn't known yet.

    The lost nodes must already be marked as removed in ``nodes``.
    """
    opened = open_segment(meta)
    lost = {each for each in meta.witnesses if is_permanently_lost(nodes, each)}
    is_complete = opened is not None and opened.replication == 1 and lost <= {*opened.nodeset}
    if meta.witnesses and not is_complete:
        return "the survivors are still comparing their logs"
    replicas = replica_reports(plane, partition).items()
    reports = {node: report for node, report in replicas if not nodes[node].is_disk_lost}
    if silent := [nodes[node].name for node, report in reports.items() if report is None]:
        return f"the tables on {', '.join(silent)} haven't been reported yet"
    # After an earlier unsafe close, a replica without usable tables may have applied records that
    # the close discarded.
    usable = {
        node: report
        for node, report in reports.items()
        if report is not None and not (meta.unsafe and report.role is Role.ABSENT)
    }
    tables = {node: report.applied_lsn for node, report in usable.items()}
    epoch = max((report.applied_epoch for report in usable.values()), default=0)
    return await closer.examine(partition, meta, nodes, tables, epoch)


async def _permit_close(
    plane: "ControlPlane", closer: UnsafeCloser, partition: int, meta: PartitionMeta, by: str
) -> str:
    """Authorizes the partition's next leader to close the open log segment without a quorum.

    Returns an empty string on success, or a message that explains why this isn't possible yet.
    """
    examined = await examine_close(plane, closer, partition, meta, plane.membership.nodes)
    if isinstance(examined, str):
        return examined
    if examined.refusal is not None:
        return examined.refusal
    await closer.allow(plane.membership, partition, examined, by)
    return ""
