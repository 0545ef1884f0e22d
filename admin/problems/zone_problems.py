"""Detects zone and host outages, single points of failure, and inconsistent zone settings."""

from collections.abc import Iterable, Iterator

from perdure.admin.problems.cluster_status import ClusterStatus
from perdure.admin.problems.failure_domains import (
    Domain,
    Impact,
    Risks,
    count_domains,
    cut_off_domain,
    down_domains,
    find_domains,
    find_zones,
    last_zone,
    nodes_in_use,
    risks_of,
    up_nodes,
)
from perdure.admin.problems.node_shortage import (
    AUTO_VOTERS,
    needs_recovery,
    recover_command,
    regain_nodes,
    unavailable_nodes,
)
from perdure.admin.problems.problem_types import Problem, Severity, list_names, list_partitions
from perdure.cluster.protocol.leader_zones import leader_zones
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import ZoneQuorum
from perdure.cluster.protocol.voter_placement import can_vote, spread_voters, voters_of
from perdure.cluster.protocol.zone_quorum import ZoneQuorumState

_ENABLE = "perdure cluster zone-quorum enable"
_IMPACTS = {
    Impact.RECORDS_LOST: "could lose acknowledged records of {}",
    Impact.TABLES_LOST: "would lose the only copy of the tables of {}",
    Impact.PARTITIONS_STOP: "would stop {}",
    Impact.METADATA_STOPS: "would lose the metadata quorum, which prevents failover",
}
# The reason and the next step, for each state in which several zones don't use the zone quorum.
_WITHOUT_ZONE_QUORUM = {
    ZoneQuorumState.DISABLED: ("an operator disabled it", f"turn it on: {_ENABLE}"),
    ZoneQuorumState.AWAITS_NODES: (
        "too few nodes are up",
        "start the nodes that are down, and the zone quorum will turn on automatically. To turn it "
        f"on now: {_ENABLE}",
    ),
    ZoneQuorumState.AWAITS_OPT_IN: (
        "the loss of a single node or host would then stop writes",
        "add a third zone, or a second machine to each zone, and the zone quorum will turn on "
        f"automatically. To accept the risk and turn it on now: {_ENABLE}",
    ),
}


def outage_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Reports zones and hosts that are down.

    If this node's own zone or host appears to be cut off from the cluster, that is reported
    instead, because the others may still be running.
    """
    if (own := cut_off_domain(status)) is not None:
        yield _of_cut_off(status, own)
        return
    left = last_zone(status)
    for domain in down_domains(status):
        names = status.names_of(domain.nodes)
        what = f"{domain} is down or unreachable, with all its nodes: {list_names(names)}"
        severity, advice = Severity.WARNING, "start its nodes, or check the network to it"
        if left is not None and domain.level == "zone":
            what += ". Writes are blocked, because each record must be stored in both zones"
            severity, advice = Severity.CRITICAL, f"{advice}. {_continue_in(status, left)}"
        elif needs_recovery(status):
            advice += f". If its disks are permanently lost, run: {recover_command(status)}"
        elif domain.level == "host":
            advice += (
                ". If its disk is lost, start it with an empty data directory and run: perdure "
                f"nodes replace {domain.name}"
            )
        yield Problem(severity, what, advice, nodes=names, caused_by=names)


def zone_problems(status: ClusterStatus) -> Iterator[Problem]:
    """Reports zones and hosts that are single points of failure, and faulty zone settings."""
    everyone = frozenset(node.node for node in nodes_in_use(status))
    by_design = {domain: risks_of(status, domain, everyone) for domain in find_domains(status)}
    yield from _of_zone_quorum(status, by_design)
    yield from _of_unknown_zones(status)
    yield from _of_leader_zones(status)
    unavoidable = [
        each for each, risks in by_design.items() if _is_unavoidable(status, each, risks)
    ]
    for domain, risks in by_design.items():
        if risks and domain not in unavoidable:
            impacts = (_IMPACTS[each].format(list_partitions(risks[each])) for each in risks)
            what = f"losing {domain} {'; it '.join(impacts)}"
            advice = _reduce_risks(status, domain, risks)
            caused_by = unavailable_nodes(status)  # copies move to other zones while nodes are away
            yield Problem(Severity.WARNING, what, advice, caused_by=caused_by)
    up = up_nodes(status)
    if unavoidable and last_zone(status) is None:
        yield Problem(
            Severity.NOTE,
            f"the cluster has only two zones: losing {_either(unavoidable)} would stop it until an "
            "operator steps in, but no acknowledged data would be lost",
            "add nodes in a third zone. Otherwise, be ready to run `perdure cluster "
            "recover` in the surviving zone",
        )
    if up != everyone and cut_off_domain(status) is None:
        exposed = [d for d, risks in by_design.items() if not risks and risks_of(status, d, up)]
        if exposed:
            yield Problem(
                Severity.WARNING,
                f"while nodes are down, losing {_either(exposed)} as well would stop partitions or "
                "prevent failover",
                f"start {_names(status, everyone - up)}",
                caused_by=status.names_of(everyone - up),
            )


def _of_cut_off(status: ClusterStatus, own: Domain) -> Problem:
    zones = [zone.name for zone in find_zones(status) if zone != own]
    others = f"zones {list_names(zones)} are" if len(zones) > 1 else f"zone {''.join(zones)} is"
    if own.level == "host":
        others = "all other hosts are"
    left = last_zone(status)
    return Problem(
        Severity.CRITICAL,
        f"this node ({status.name_of(status.seen_by)}) can't reach any node outside {own}: either "
        f"{own} is cut off, or {others} down",
        f"run `perdure cluster status` on a node outside {own}. If that works, repair the network "
        "and change nothing here. Otherwise start the nodes that are down"
        + (f". {_continue_in(status, left)}" if left is not None else ""),
        nodes=status.names_of(node.node for node in status.nodes if not status.is_up(node)),
    )


def _continue_in(status: ClusterStatus, zone: Domain) -> str:
    if refusing := {each.node for each in status.refusals if each.node} - zone.nodes:
        return (
            f"Connections to {_names(status, refusing)} are refused, so that zone is running and "
            "may have continued without this one: run `perdure cluster status` there"
        )
    return (
        "If the other zone is permanently lost, or you can't wait for it, continue without its "
        f"nodes: {recover_command(status)}"
    )


def _of_zone_quorum(status: ClusterStatus, risks: dict[Domain, Risks]) -> Iterator[Problem]:
    zones = find_zones(status)
    left = {node.value.zone for node in nodes_in_use(status)} - {""}
    if len(left) == 1 and status.cluster.zone_quorum is ZoneQuorum.ON:
        (zone,) = left
        yield Problem(
            Severity.CRITICAL,
            f"only zone {zone} has usable disks. Writes are blocked, because each record must be "
            "stored in two zones",
            f"add nodes in another zone, or run: {recover_command(status)}",
        )
    elif _lacks_second_zone(status):
        yield Problem(
            Severity.CRITICAL,
            "fewer than two zones have a running node that stores the log. Writes are blocked, "
            "because each record must be stored in two zones",
            regain_nodes(status),
            caused_by=unavailable_nodes(status),
        )
    elif not zones and status.cluster.continued_in:
        yield Problem(
            Severity.WARNING,
            f"the cluster is running in zone {status.cluster.continued_in} alone: losing that "
            "zone would lose all data",
            "add nodes with empty data directories in another zone",
        )
    if not zones or status.zone_quorum not in _WITHOUT_ZONE_QUORUM:
        return
    reason, advice = _WITHOUT_ZONE_QUORUM[status.zone_quorum]
    is_exposed = any(Impact.RECORDS_LOST in risks[zone] for zone in zones)
    is_urgent = is_exposed or status.zone_quorum is ZoneQuorumState.AWAITS_OPT_IN
    yield Problem(
        Severity.WARNING if is_urgent else Severity.NOTE,
        f"the cluster spans zones {list_names(zone.name for zone in zones)}, but doesn't wait for "
        f"two of them to store a record: the zone quorum is off, because {reason}",
        advice,
    )


def _lacks_second_zone(status: ClusterStatus) -> bool:
    """Returns whether writes are blocked because fewer than two zones can store records.

    Returns False if the cause is an outage that ``outage_problems`` already reports.
    """
    storing = (node for node in status.nodes if node.value.may_store and status.is_up(node))
    return (
        status.cluster.zone_quorum is ZoneQuorum.ON
        and count_domains(storing, "zone") < 2
        and not (last_zone(status) or cut_off_domain(status))
    )


def _of_unknown_zones(status: ClusterStatus) -> Iterator[Problem]:
    nodes = nodes_in_use(status)
    unknown = [node.value.name for node in nodes if not node.value.zone]
    if 0 < len(unknown) < len(nodes):
        yield Problem(
            Severity.WARNING,
            f"other nodes have a zone, but these don't: {list_names(unknown)}. Their copies don't "
            "protect against the loss of a zone",
            "set cluster.zone on these nodes, and restart them one at a time",
        )


def _of_leader_zones(status: ClusterStatus) -> Iterator[Problem]:
    zones = leader_zones({node.node: node.value for node in status.nodes})
    nodes = [node.value for node in nodes_in_use(status)]
    if differing := [value.name for value in nodes if value.leader_zones != zones]:
        yield Problem(
            Severity.WARNING,
            f"the nodes disagree on cluster.leader-zones: '{', '.join(zones)}' is in effect, but "
            f"a different value is set on {list_names(differing)}",
            "set the same list on all nodes, then restart the changed nodes one at a time",
        )
    known = sorted({value.zone for value in nodes if value.zone})
    if unknown := [zone for zone in zones if zone not in known]:
        yield Problem(
            Severity.WARNING,
            "cluster.leader-zones lists zones without nodes, which are skipped: "
            f"{list_names(unknown)}. The nodes' zones are: {list_names(known) or 'none'}",
            "correct cluster.leader-zones or cluster.zone, or add nodes in these zones",
        )


def _is_unavoidable(status: ClusterStatus, domain: Domain, risks: Risks) -> bool:
    """Returns whether ``risks`` contains only outages that no two-zone cluster can avoid.

    ``risks`` describes what would happen if ``domain`` were lost. Even a well-configured cluster
    may stop when it loses one of its two zones. However, it shouldn't lose data or all of its
    metadata voters, so the result is False in those cases.
    """
    is_one_of_two = domain.level == "zone" and len(find_zones(status)) == 2
    is_safe = status.cluster.zone_quorum is ZoneQuorum.ON and bool(risks)
    has_other_voter = not _voters(status) or not _voters(status) <= domain.nodes
    return is_one_of_two and is_safe and has_other_voter and not any(r.is_data_loss for r in risks)


def _reduce_risks(status: ClusterStatus, domain: Domain, risks: Risks) -> str:
    """Returns advice for a zone or host that is a single point of failure."""
    nodes = nodes_in_use(status)
    count = count_domains(nodes, domain.level)
    down = [each for each in down_domains(status) if each.level == domain.level]
    if down and count - len(down) <= 2 < count:
        return f"start the nodes of {list_names(map(str, down))}: copies then move back to them"
    steps = list(_spread_copies(status, domain, risks))
    if Impact.METADATA_STOPS in risks and (count > 2 or _has_better_voters(status)):
        steps.append(AUTO_VOTERS)
    if count_domains((node for node in nodes if node.value.may_work), domain.level) <= 2:
        steps.append(f"add nodes {'in' if domain.level == 'zone' else 'on'} a third {domain.level}")
    return "; ".join(steps)


def _spread_copies(status: ClusterStatus, domain: Domain, risks: Risks) -> Iterator[str]:
    """Yields advice on how to protect logs and tables against the loss of ``domain``.

    It suggests waiting only if the cluster is able to move copies elsewhere automatically.
    """
    cluster = status.cluster
    needs_zone_quorum = domain.level == "zone" and status.zone_quorum in _WITHOUT_ZONE_QUORUM
    if Impact.RECORDS_LOST in risks and needs_zone_quorum:
        yield "see the advice about the zone quorum"
    if Impact.TABLES_LOST in risks and cluster.partition_replicas == 1:
        yield "store more copies of the tables: perdure cluster copies --tables 2"
        return
    others = [n for n in nodes_in_use(status) if n.node not in domain.nodes and n.value.may_work]
    has_third = count_domains(others, domain.level) > 1
    if has_third and count_domains(others, "host") < cluster.replication:
        yield f"add machines until there are {cluster.replication} outside {domain}"
        return
    is_temporary = Impact.TABLES_LOST in risks or (
        Impact.RECORDS_LOST in risks and status.zone_quorum is ZoneQuorumState.ON
    )
    if is_temporary or (has_third and risks.keys() - {Impact.METADATA_STOPS}):
        yield (
            f"keep all nodes up while the cluster moves copies to other {domain.level}s, which "
            "starts within a minute"
        )


def _has_better_voters(status: ClusterStatus) -> bool:
    """Returns whether the metadata voters could be spread over more failure domains."""
    nodes = {node.node: node.value for node in status.nodes}
    spare = [node for node in up_nodes(status) if can_vote(nodes[node])]
    return spread_voters(nodes, _voters(status), spare) is not None


def _voters(status: ClusterStatus) -> frozenset[NodeId]:
    return voters_of({node.node: node.value for node in status.nodes})


def _names(status: ClusterStatus, nodes: Iterable[NodeId]) -> str:
    return list_names(map(status.name_of, sorted(nodes)))


def _either(domains: list[Domain]) -> str:
    *others, last = map(str, domains)
    return f"{list_names(others)} or {last}" if others else last
