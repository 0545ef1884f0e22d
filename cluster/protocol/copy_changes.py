"""Plans ``perdure cluster copies``, which changes the number of copies on a running cluster.

The command stores the new numbers in the ``cluster`` register, and adds voters if necessary. The
controller and the leaders then move the tables and the log as they do after any other change. Every
segment records its own quorum rule, so nodes needn't learn of the new numbers at the same time.
"""

from collections.abc import Callable, Collection, Iterator
from functools import cache
from itertools import combinations

import msgspec

from perdure.cluster.protocol.host_edits import names_of
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import ClusterMeta, Nodes, WorkerState, ZoneQuorum
from perdure.cluster.protocol.node_changes import Plan, Situation, describe_copies
from perdure.cluster.protocol.nodesets import NodesetRequest, choose_nodeset, log_candidates
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.cluster.protocol.segment_chain import open_segment
from perdure.cluster.protocol.segment_moves import is_writable
from perdure.cluster.protocol.unsafe_close import is_permanently_lost
from perdure.cluster.protocol.voter_placement import can_vote, grow_voters, voters_of
from perdure.core.errors import MembershipRefused
from perdure.core.limits import METADATA_MEMBERS_MAX


class Copies(msgspec.Struct, frozen=True, kw_only=True):
    """The requested numbers of copies. None keeps the current number."""

    log: int | None = None
    tables: int | None = None

    def apply(self, cluster: ClusterMeta) -> ClusterMeta:
        """Returns the cluster's settings with these numbers.

        Unless ``tables`` is given, the tables get at least as many copies as the log, because a
        trimmed record survives only in them.
        """
        return msgspec.structs.replace(
            cluster,
            replication=self.log or cluster.replication,
            partition_replicas=self.tables or max(cluster.partition_replicas, self.log or 0),
            full_replication=0 if self.log else cluster.full_replication,
        )


def plan_copies(seen: Situation, copies: Copies) -> Plan:
    """Plans the next steps towards the requested numbers of copies.

    Raises:
        MembershipRefused: The running nodes can't store these numbers of copies.
    """
    nodes, target = seen.view.nodes, copies.apply(seen.view.cluster)
    staying = {
        node: value
        for node, value in nodes.items()
        if not value.is_removed and value.worker is WorkerState.ACTIVE
    }
    plan = Plan(warnings=list(_warn_of_fewer(seen.view.cluster, target)))
    is_change = target != seen.view.cluster
    if is_change:
        _check(seen, staying, target)
    if absent := [node for node in staying if node not in seen.intact or not nodes[node].has_log]:
        plan.waiting.append(f"{names_of(nodes, absent)} to be running and storing log records")
    elif is_change:
        plan.cluster = target
    else:
        tables, logs = _count_moving_tables(seen, staying), _count_moving_logs(seen, staying)
        plan.waiting += describe_copies(seen, tables, logs)
        _plan_voters(seen, plan)
    return plan


def tolerated_failures(seen: Situation) -> int:
    """Returns how many more machines may fail, whichever they are, without stopping the cluster.

    This considers where the copies are now, rather than the settings.
    """
    nodes, partitions = seen.view.nodes, seen.view.partitions
    spare: list[int] = []
    if voters := voters_of(nodes):
        voting = [n for n in voters & seen.intact if nodes[n].name not in seen.quorum.silent]
        spare.append(_spare_hosts(nodes, voting, lambda left: 2 * len(left) > len(voters)))
    for partition, meta in partitions.items():
        holders = [node for node in meta.replicas.current if seen.has_tables(node, partition)]
        spare.append(_spare_hosts(nodes, holders, bool))
    segments = (segment for meta in partitions.values() for segment in meta.chain)
    for rule, is_open in {(each.rule, each.tail_lsn is None) for each in segments}:
        disks = {each.node for each in rule.nodeset if not is_permanently_lost(nodes, each)}
        # A closed segment only has to be read, and any seal quorum has all of its records.
        is_enough = rule.is_write_quorum if is_open else rule.is_seal_quorum
        spare.append(_spare_hosts(nodes, disks & seen.running, is_enough))
    return min(spare, default=0)


def _spare_hosts(
    nodes: Nodes, holders: Collection[NodeId], is_enough: Callable[[list[NodeId]], bool]
) -> int:
    """Returns how many hosts may fail before the remaining ``holders`` are no longer enough."""
    hosts = {nodes[node].host_name for node in holders}
    for count in range(len(hosts)):
        for lost in combinations(hosts, count + 1):
            if not is_enough([node for node in holders if nodes[node].host_name not in lost]):
                return count
    return 0


def _check(seen: Situation, staying: Nodes, target: ClusterMeta) -> None:
    cluster = seen.view.cluster
    if absent := [node for node in staying if node in seen.dead or staying[node].is_disk_lost]:
        raise MembershipRefused(
            "the number of copies can change only while all nodes are running with their data: "
            f"start, replace or remove {names_of(staying, absent)}"
        )
    hosts, needed = len({each.host_name for each in staying.values()}), 2 * target.replication - 1
    if target.replication > cluster.replication and hosts < needed:
        raise MembershipRefused(
            f"{target.replication} copies of the log need {needed} machines, so that writes "
            f"continue after failures, but the cluster has {hosts}: add machines first"
        )
    if target.partition_replicas > max(cluster.partition_replicas, hosts):
        raise MembershipRefused(
            f"{target.partition_replicas} copies of the tables need one machine each, but the "
            f"cluster has {hosts}: add machines first"
        )
    if target.replication == 1 and cluster.zone_quorum is ZoneQuorum.ON:
        raise MembershipRefused(
            "a single copy of the log can't be in two zones: run `perdure cluster zone-quorum "
            "disable` first"
        )


def _warn_of_fewer(cluster: ClusterMeta, target: ClusterMeta) -> Iterator[str]:
    fewest = min(target.replication, target.partition_replicas)
    if fewest < min(cluster.replication, cluster.partition_replicas):
        disks = "a single disk" if fewest == 1 else f"{fewest} disks"
        yield f"after this change, losing {disks} can lose data"


def _count_moving_tables(seen: Situation, staying: Nodes) -> int:
    workers = sum(value.may_work for value in staying.values())
    copies = min(seen.view.cluster.partition_replicas, workers)
    return sum(
        len(meta.replicas.current) != copies
        or not all(seen.has_tables(node, partition) for node in meta.replicas.current)
        for partition, meta in seen.view.partitions.items()
    )


def _count_moving_logs(seen: Situation, staying: Nodes) -> int:
    cluster, copies = seen.view.cluster, seen.view.cluster.replication
    candidates = log_candidates(staying, seen.running.__contains__)

    @cache
    def choice_of(leader: NodeId) -> QuorumRule | None:
        spans_zones = cluster.zone_quorum is ZoneQuorum.ON
        request = NodesetRequest(
            partition=0, leader=leader, replication=copies, spans_zones=spans_zones
        )
        return choose_nodeset(request, candidates)

    return sum(
        (opened := open_segment(meta)) is None
        or (ideal := choice_of(opened.writer.node)) is None
        or opened.replication > ideal.replication
        or len(opened.nodeset) < min(len(ideal.nodeset), 2 * copies - 1)
        or any(segment.replication < copies for segment in meta.chain)
        or not all(is_writable(staying, disk) for each in meta.chain for disk in each.nodeset)
        for meta in seen.view.partitions.values()
    )


def _plan_voters(seen: Situation, plan: Plan) -> None:
    """Adds voters until the metadata survives as many failures as the log."""
    nodes, quorum, voters = seen.view.nodes, seen.quorum, voters_of(seen.view.nodes)
    needed = min(2 * seen.view.cluster.replication - 1, METADATA_MEMBERS_MAX)
    shortfall = f"the metadata has only {len(voters)} of the {needed} voters that it needs"
    if quorum.is_moving:
        plan.waiting.append("the metadata to move")
    elif quorum.silent:
        plan.waiting.append(f"the metadata member of {', '.join(sorted(quorum.silent))} to respond")
    elif not voters or len(voters) >= needed:
        return
    elif not quorum.is_automatic:
        plan.warnings.append(f"{shortfall}: run `perdure cluster voters --auto`")
    elif grown := grow_voters(nodes, voters, [n for n in seen.running if can_vote(nodes[n])]):
        plan.voters = grown
    else:
        plan.warnings.append(f"{shortfall}: add machines, spread evenly over any zones")
