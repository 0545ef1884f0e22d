"""Status of clusters in several states, for tests of problems and commands."""

from typing import Any

from perdure.admin.problems.cluster_status import (
    ClusterStatus,
    NodeStatus,
    PartitionStatus,
    ReplicaStatus,
)
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.cluster.protocol.membership import (
    Addresses,
    ClusterMeta,
    MemberState,
    NodeMeta,
    StorageState,
    WorkerState,
)
from perdure.cluster.protocol.segment_chain import PartitionMeta, Replicas, SegmentMeta

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)


def node(
    number: NodeId,
    state: NodeState = NodeState.ALIVE,
    storage: StorageState = StorageState.READ_WRITE,
    worker: WorkerState = WorkerState.ACTIVE,
    **fields: Any,
) -> NodeStatus:
    value = NodeMeta(
        f"node-{number}",
        4,
        7,
        f"{number:032x}",
        addresses=Addresses(f"h{number}:5122"),
        storage=storage,
        worker=worker,
        metadata=MemberState.VOTER,
    )
    known: dict[str, Any] = {
        "loop_lag_ms": 3,
        "is_disk_unfit": False,
        "led_count": 1,
        "held_count": 1,
    }
    return NodeStatus(node=number, value=value, state=state, **{**known, **fields})


def disk(number: NodeId) -> Member:
    """Returns the disk of a sample node."""
    return node(number).value.member(number)


def partition(leader: NodeId | None = ONE, *, lag: int = 0, **fields: Any) -> PartitionStatus:
    nodeset = tuple(disk(number) for number in (ONE, TWO, THREE))
    segment = SegmentMeta(0, 1, None, 5, Writer(ONE, 4, 7), nodeset, 2)
    meta = PartitionMeta(5, None, 1, (segment,), Replicas((ONE, TWO, THREE)))
    replicas = tuple(
        ReplicaStatus(
            node=number,
            role="leader" if number == leader else "follower",
            applied_lsn=9000 - lag * (number == THREE),
            durable_lsn=40,
            lag_records=lag * (number == THREE) if leader is not None else None,
        )
        for number in (ONE, TWO, THREE)
    )
    return PartitionStatus(
        partition=0, leader=leader, epoch=5, meta=meta, replicas=replicas, **fields
    )


def cluster(
    *nodes: NodeStatus, part: PartitionStatus | None = None, **fields: Any
) -> ClusterStatus:
    return ClusterStatus(
        cluster=ClusterMeta(1, "shop", "ab" * 16, 1, 2, 3),
        seen_by=ONE,
        controller=ONE,
        nodes=nodes or (node(ONE), node(TWO), node(THREE)),
        partitions=(part or partition(),),
        **fields,
    )
