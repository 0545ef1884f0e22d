"""Safety checks for rolling restarts, used by ``perdure cluster wait``.

A restart is safe if the cluster works now, and would keep working without any one machine. Problems
that a restart doesn't make worse, such as a failing webhook or a pending upgrade, don't count.
"""

from collections.abc import Iterator

from perdure.admin.problems.cluster_status import ClusterStatus, NodeStatus
from perdure.admin.problems.failure_domains import Domain, Impact, risks_of, up_nodes
from perdure.admin.problems.link_problems import link_problems
from perdure.admin.problems.problem_types import list_names, list_partitions
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import MemberState
from perdure.cluster.protocol.segment_chain import open_segment
from perdure.core.limits import REPLICA_LAG_RECORDS_MAX

_IMPACTS = {
    Impact.RECORDS_LOST: "leave too few copies of the log of {}",
    Impact.TABLES_LOST: "stop {}",
    Impact.PARTITIONS_STOP: "stop {}",
    Impact.METADATA_STOPS: "lose the metadata quorum",
}


def restart_blockers(status: ClusterStatus) -> list[str]:
    """Returns the reasons why restarting a node would be unsafe now.

    The caller has to check for critical problems separately. A single node has no redundancy to
    check, so it only needs a leader for every partition.
    """
    leaderless = [part.partition for part in status.partitions if part.leader is None]
    blockers = [f"no leader is known for {list_partitions(leaderless)}"] if leaderless else []
    if status.is_single_node:
        return blockers
    # Later checks would only repeat the consequences of what earlier ones have found.
    return (
        [*_of_nodes(status)]
        or [problem.what for problem in link_problems(status)]  # Any node may be the relay.
        or [*blockers, *_of_metadata(status), *_of_replicas(status)]
        or ([] if is_standalone(status) else [*_of_redundancy(status)])
    )


def is_standalone(status: ClusterStatus) -> bool:
    """Returns whether all nodes run on one machine, without replication."""
    hosts = {node.value.addresses.fabric.rpartition(":")[0] for node in status.nodes}
    return len(hosts) == 1 and status.cluster.replication == 1


def _of_nodes(status: ClusterStatus) -> Iterator[str]:
    for node in sorted(status.nodes, key=lambda node: node.value.name):
        name = node.value.name
        if node.state is NodeState.DEAD and not _is_relied_on(status, node):
            continue
        if node.state is not NodeState.ALIVE:
            yield f"{name} is {node.state.value.replace('_', ' ')}"
        elif node.is_disk_unfit:
            yield f"the disk of {name} is full or not responding"


def _is_relied_on(status: ClusterStatus, node: NodeStatus) -> bool:
    """Returns whether a node is a metadata voter, or stores tables or an open log segment."""
    segments = filter(None, (open_segment(part.meta) for part in status.partitions))
    return (
        node.value.metadata is MemberState.VOTER
        or any(node.node in part.meta.replicas.current for part in status.partitions)
        or any(node.node in segment.rule.nodes for segment in segments)
    )


def _of_metadata(status: ClusterStatus) -> Iterator[str]:
    if not any(node.value.metadata is MemberState.VOTER for node in status.nodes):
        return  # restarting a node doesn't affect etcd
    for member in status.findings.metadata.members:
        if member.failure is not None or not member.has_leader:
            yield f"the metadata voter {member.name} has not joined the quorum"
        for peer in member.broken_links:
            if member.name < peer:  # Both ends list the link.
                yield f"the link between the metadata voters {member.name} and {peer} is broken"


def _of_replicas(status: ClusterStatus) -> Iterator[str]:
    behind: dict[str, list[int]] = {}
    for part in status.partitions:
        for replica in part.replicas:
            is_ready = replica.has_tables and (replica.lag_records or 0) < REPLICA_LAG_RECORDS_MAX
            if not is_ready and not replica.is_coming:
                behind.setdefault(status.name_of(replica.node), []).append(part.partition)
    for name, partitions in sorted(behind.items()):
        yield f"{name} is catching up on {list_partitions(partitions)}"


def _of_redundancy(status: ClusterStatus) -> Iterator[str]:
    by_effect: dict[str, list[str]] = {}
    for machine in _machines(status):
        risks = risks_of(status, machine, up_nodes(status))
        # ``risks_of`` ignores deliberately unreplicated partitions, but a restart still stops them.
        if alone := _stored_only_on(status, machine):
            risks.setdefault(Impact.PARTITIONS_STOP, alone)
        effects = (_IMPACTS[impact].format(list_partitions(risks[impact])) for impact in risks)
        for effect in dict.fromkeys(effects):
            by_effect.setdefault(effect, []).append(machine.name)
    for effect, names in by_effect.items():
        yield f"restarting {'any of ' * (len(names) > 1)}{list_names(names)} would {effect}"


def _stored_only_on(status: ClusterStatus, machine: Domain) -> list[int]:
    return [
        part.partition
        for part in status.partitions
        if machine.nodes.issuperset(part.meta.replicas.current)
        or (part.meta.chain and machine.nodes.issuperset(part.meta.chain[-1].rule.nodes))
    ]


def _machines(status: ClusterStatus) -> list[Domain]:
    """Groups the running nodes by host, because a host's engine processes restart together.

    If they all run on the same host, each node forms its own group instead.
    """
    hosts: dict[str, set[NodeId]] = {}
    for node in status.nodes:
        if status.is_up(node):
            hosts.setdefault(node.value.host_name, set()).add(node.node)
    if len(hosts) == 1:  # all nodes share a machine, so they can only be restarted separately
        hosts = {status.name_of(node): {node} for nodes in hosts.values() for node in nodes}
    return [Domain("host", name, frozenset(nodes)) for name, nodes in sorted(hosts.items())]
