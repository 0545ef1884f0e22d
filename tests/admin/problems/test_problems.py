"""Tests which problems of a cluster are found, and the steps that are advised."""

import itertools
import re
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace
from tests.cli.sample_clusters import ONE, THREE, TWO, cluster, disk, node, partition

from perdure.admin.problems.certificates import CertificateExpiry, CertificateFault
from perdure.admin.problems.cluster_status import ClusterStatus, MaintenanceResults, NodeStatus
from perdure.admin.problems.handler_problems import HandlerFindings, Incompatibility
from perdure.admin.problems.metadata_inspection import MetadataStatus
from perdure.admin.problems.partition_problems import CHAIN_SEGMENTS_WARNING
from perdure.admin.problems.problem_types import Severity
from perdure.admin.problems.problems import detect_problems, problems
from perdure.admin.problems.verification import Verification
from perdure.cluster.log.consistency_check import LsnRange, SegmentReport
from perdure.cluster.metadata.member_status import MemberStatus
from perdure.cluster.protocol import membership
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.cluster.protocol.membership import MemberState, StorageState, WorkerState
from perdure.cluster.protocol.segment_chain import SegmentMeta
from perdure.cluster.protocol.segment_recovery import Wait
from perdure.cluster.protocol.table_digests import TablesComparison
from perdure.cluster.transport.interface import Rejection

UNUSABLE = CertificateFault("tls.certificate-file", "tls.key holds no private key")


def expiring(days_left: int) -> CertificateExpiry:
    until_ms = 1_767_323_040_000
    return CertificateExpiry(
        "cluster.tls-certificate-file", "/tls/node.pem", until_ms, days_left * 86_400_000
    )


def compared(**found: tuple[LsnRange, ...]) -> MaintenanceResults:
    """Returns the result of a comparison of partition 0's log."""
    nothing: dict[str, tuple[LsnRange, ...]] = {
        "missing": (),
        "under_replicated": (),
        "diverging": (),
    }
    report = SegmentReport(
        segment=0, lower=1, upper=100, answered=(), absent=(), **{**nothing, **found}
    )
    verified = Verification(partition=0, began_at_ms=1, ended_at_ms=2, reports=(report,))
    return MaintenanceResults(MetadataStatus(), (verified,))


def chained(count: int) -> ClusterStatus:
    """Returns a cluster in which the log of the partition has ``count`` segments."""
    part = partition()
    segment = part.meta.chain[0]
    closed = [
        SegmentMeta(n, n + 1, n + 2, 1, Writer(ONE, 4, 7), segment.nodeset, 2)
        for n in range(count - 1)
    ]
    meta = msgspec.structs.replace(part.meta, chain=(*closed, segment))
    return cluster(part=replace(part, meta=meta))


def promoted() -> ClusterStatus:
    """Returns a cluster with a log segment from before the promotion of its first node."""
    part = partition()
    segment = part.meta.chain[0]
    alone = SegmentMeta(0, 1, 2, 1, Writer(ONE, 4, 7), segment.nodeset[:1], 1)
    meta = msgspec.structs.replace(part.meta, chain=(alone, segment))
    return cluster(part=replace(part, meta=meta))


def narrow() -> ClusterStatus:
    """Returns a cluster with a log segment that was opened while the third node was down."""
    part = partition()
    segment = part.meta.chain[0]
    opened = msgspec.structs.replace(segment, nodeset=segment.nodeset[:2])
    meta = msgspec.structs.replace(part.meta, chain=(opened,))
    return cluster(part=replace(part, meta=meta))


# --- Problems -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "metadata",
    [
        MetadataStatus(members=(MemberStatus(name="node-2", failure="no response"),)),
        MetadataStatus(failure="no leader"),
    ],
)
def test_status_does_not_advise_starting_a_running_voter(metadata: MetadataStatus) -> None:
    (problem,) = problems(cluster(findings=MaintenanceResults(metadata)))
    assert "start" not in problem.advice
    assert "network" in problem.advice


def test_healthy_cluster_has_no_problems() -> None:
    assert problems(cluster()) == []


@pytest.mark.parametrize(
    ("seen", "severity", "words"),
    [
        (cluster(node(ONE), node(TWO), node(THREE, NodeState.DEAD)), 1, "node-3 is dead"),
        (cluster(node(ONE), node(TWO), node(THREE, NodeState.SUSPECT)), 1, "node-3 is suspect"),
        (
            cluster(node(ONE), node(TWO, NodeState.DEAD), node(THREE, NodeState.DEAD)),
            0,
            "1 of 3 metadata voters are up, but 2 are needed",
        ),
        (
            cluster(node(ONE), node(TWO, NodeState.DEAD), node(THREE, NodeState.DEAD)),
            0,
            "too few nodes can store log records (1",
        ),
        (
            cluster(node(ONE), node(TWO), node(THREE, storage=StorageState.DATA_LOSS)),
            1,
            "node-3 has lost its disk",
        ),
        (
            cluster(node(ONE), node(TWO), node(THREE, storage=StorageState.PROVISIONING)),
            2,
            "node-3 doesn't store log records yet",
        ),
        (
            cluster(node(ONE), node(TWO), node(THREE, worker=WorkerState.DRAINING)),
            2,
            "node-3 is being drained",
        ),
        (cluster(node(ONE, is_disk_unfit=True), node(TWO), node(THREE)), 1, "disk of node-1"),
        (cluster(findings=MaintenanceResults(is_disk_low=True)), 1, "node-1 is nearly full"),
        (cluster(findings=MaintenanceResults(unreadable=(3,))), 0, "partition 3 are damaged"),
        (cluster(node(ONE, loop_lag_ms=4000), node(TWO), node(THREE)), 1, "for 4000 ms"),
        (
            cluster(node(ONE), node(TWO, clock_error_ms=172_800_007, is_clock_wrong=True)),
            1,
            "the clock of node-2 is 2d ahead of the other nodes",
        ),
        (cluster(clocks_apart_ms=90_000), 0, "the nodes' clocks differ by 1m 30s"),
        (cluster(is_isolated=True), 0, "(node-1) is isolated"),
        (cluster(pin_conflicts=3), 0, "a second writer of a log segment, 3 times"),
        (cluster(conflicts=2), 0, "second process is running as node-1"),
        (
            cluster(refusals=(Rejection("h9:5122", TWO, "FAB0004", "no such secret", 7),)),
            1,
            "connections between node-1 and node-2 are rejected: no such secret",
        ),
        (
            cluster(findings=MaintenanceResults(certificate_faults=(UNUSABLE,))),
            0,
            "can't use the new files for tls.certificate-file, and is still using the previous",
        ),
        (
            cluster(findings=MaintenanceResults(certificates=(expiring(-1),))),
            0,
            "cluster.tls-certificate-file /tls/node.pem of node-1 expired on 2026-01-02 03:04",
        ),
        (
            cluster(findings=MaintenanceResults(certificates=(expiring(13), expiring(14)))),
            1,
            "cluster.tls-certificate-file /tls/node.pem of node-1 expires in 13 days",
        ),
        (
            cluster(refusals=(Rejection("h9:40000", None, "FAB0003", "another cluster", 1),)),
            1,
            "between node-1 and h9:40000 are rejected",
        ),
        (cluster(part=partition(None)), 0, "no leader is known for partition 0"),
        (
            cluster(
                part=partition(None, waiting=Wait("seal_quorum", (disk(TWO),))),
            ),
            0,
            "partition 0 can't be recovered without node-2: too few replicas are responding",
        ),
        (
            cluster(node(ONE), node(TWO), node(THREE, storage=StorageState.DISABLED)),
            1,
            "node-3 accepts partitions, but its storage is disabled",
        ),
        (promoted(), 1, "partition 0: some log records have fewer copies"),
        (narrow(), 1, "partition 0: new records are stored on only 2 nodes"),
        (chained(CHAIN_SEGMENTS_WARNING), 1, "partition 0: the log has 200 segments or more"),
        (
            cluster(
                findings=MaintenanceResults(MetadataStatus(failure="no etcd endpoint answered"))
            ),
            0,
            "the metadata can't be read on node-1: no etcd endpoint answered",
        ),
        (
            cluster(
                findings=MaintenanceResults(
                    MetadataStatus(
                        members=(
                            MemberStatus(name="etcd-1:2379"),
                            MemberStatus(name="etcd-2:2379", failure="connection refused"),
                        )
                    )
                )
            ),
            1,
            "etcd-2:2379, one of 2 metadata members, is not responding to node-1: connection",
        ),
        (
            cluster(
                findings=MaintenanceResults(
                    MetadataStatus(members=(MemberStatus(name="etcd-1:2379", alarm="NOSPACE"),))
                )
            ),
            0,
            "etcd is rejecting metadata changes (alarm NOSPACE)",
        ),
        (
            cluster(
                findings=MaintenanceResults(
                    MetadataStatus(members=(MemberStatus(name="node-1", broken_links=("node-3",)),))
                )
            ),
            1,
            "the link between the metadata voters node-1 and node-3 is broken",
        ),
        (
            cluster(findings=MaintenanceResults(snapshot_failure="the bucket can't be used")),
            1,
            "a problem with snapshots on node-1: the bucket can't be used",
        ),
        (
            cluster(findings=MaintenanceResults(expiring_keys={"shop": 5 * 86_400_000 + 1})),
            1,
            "the API key shop expires in 5 days",
        ),
        (
            cluster(findings=MaintenanceResults(refused={"10.0.0.7": 120})),
            2,
            "10.0.0.7 has sent 120 requests with invalid credentials to node-1",
        ),
        (
            cluster(
                findings=MaintenanceResults(
                    handlers=HandlerFindings(
                        {"Cart": 0, "Stock": 2, "Shop": 0}, waiting={"Cart": 1, "Shop": 2}
                    )
                )
            ),
            1,
            "no worker for Cart, Shop is connected to node-1: calls are waiting",
        ),
        (
            cluster(
                findings=MaintenanceResults(
                    handlers=HandlerFindings({"Cart": 0}, outdated={"Cart": "perdure-sdk/0.12.9"})
                )
            ),
            1,
            "node-1 refuses the workers for Cart, which run perdure-sdk/0.12.9",
        ),
        (
            cluster(
                findings=MaintenanceResults(
                    handlers=HandlerFindings(
                        incompatibilities=(Incompatibility("Shop/buy", "now timer", "inv_1", 3),)
                    )
                )
            ),
            1,
            "3 invocations are waiting for compatible code, for example inv_1 of Shop/buy: now",
        ),
        (
            cluster(findings=MaintenanceResults(exposed_ports=("ingress",))),
            2,
            "the ingress port of node-1 accepts remote requests without an API key",
        ),
        (
            cluster(findings=compared(diverging=(LsnRange(3, 5), LsnRange(9, 10)))),
            0,
            "records differ between replicas",
        ),
        (
            cluster(
                findings=compared(missing=(LsnRange(3, 5),), under_replicated=(LsnRange(3, 5),))
            ),
            0,
            "are missing on all replicas that responded",
        ),
        (
            cluster(findings=compared(under_replicated=(LsnRange(1, 8),))),
            1,
            "are on too few replicas",
        ),
        (cluster(part=partition(lag=5000)), 1, "node-3 is 1,000 or more records behind"),
        (
            cluster(part=partition(tables=TablesComparison(812, (ONE, TWO), (THREE,)))),
            1,
            "partition 0: the tables of node-3 differ from those of node-1, node-2, as of record",
        ),
        (
            cluster(part=partition(state=ReplicaState.BROKEN, broken_because="its log is torn")),
            0,
            "partition 0 is broken on node-1: its log is torn",
        ),
    ],
)
def test_problems_have_severity_and_advice(seen: ClusterStatus, severity: int, words: str) -> None:
    found = [problem for problem in detect_problems(seen) if words in problem.what]
    assert [problem.severity for problem in found] == [Severity(severity)]
    assert found[0].advice
    assert problems(seen) == sorted(problems(seen), key=lambda problem: problem.severity)


def test_isolated_node_counts_itself_as_up() -> None:
    gone = (node(TWO, NodeState.DEAD), node(THREE, NodeState.DEAD))
    seen = cluster(node(ONE, NodeState.FAILING_OVER), *gone, is_isolated=True)
    found = [problem.what for problem in detect_problems(seen)]
    assert any("1 of 3 metadata voters are up" in what for what in found)
    assert not any("node-1 is failing over" in what for what in found)
    assert all("node-1" not in problem.advice for problem in problems(seen))


def test_draining_node_is_removed_with_one_command() -> None:
    (found,) = problems(cluster(node(ONE), node(TWO), node(THREE, worker=WorkerState.DRAINING)))
    assert found.advice.endswith("perdure nodes remove node-3 --drain")


def test_shortage_of_nodes_has_advice_for_its_cause() -> None:
    others, few = (node(ONE), node(TWO)), "only 2 nodes can store log records"
    down = cluster(*others, node(THREE, NodeState.DEAD))
    assert advice(down, few) == "start node-3"
    assert advice(cluster(*others, lost(THREE, NodeState.DEAD)), few).startswith("see the advice")
    drained = cluster(
        *others, node(THREE, storage=StorageState.DISABLED, worker=WorkerState.DISABLED)
    )
    assert advice(drained, few) == "add a node, or cancel the drain: perdure nodes undrain node-3"
    assert advice(cluster(*others), few) == "add a node"


def test_missing_tables_are_waited_for_only_if_enough_nodes_are_up() -> None:
    part = partition()
    short = replace(part, replicas=part.replicas[:2])
    words = "fewer than 3 nodes have usable tables"
    found = advice(cluster(part=short), words)
    assert found.startswith("wait for the tables to be copied. A node that has been dead for 5m is")
    assert advice(cluster(node(ONE), node(TWO), part=short), words) == "add a node"


def lost(number: NodeId, state: NodeState = NodeState.ALIVE, **value: Any) -> NodeStatus:
    """Returns a node with a disk that was marked as lost."""
    known = node(number, state, StorageState.DATA_LOSS)
    value = {"lost_uuids": (known.value.storage_uuid,), **value}
    return replace(known, value=msgspec.structs.replace(known.value, **value))


def advice(seen: ClusterStatus, words: str) -> str:
    (found,) = [problem for problem in detect_problems(seen) if words in problem.what]
    return found.advice


@pytest.mark.parametrize("state", [NodeState.ALIVE, NodeState.DEAD])
def test_lost_disk_has_advice_for_replacement(state: NodeState) -> None:
    (found,) = problems(cluster(node(ONE), node(TWO), lost(THREE, state)))
    assert found.what.startswith("node-3 has lost its disk")
    assert found.advice.endswith("empty data directory, and run: perdure nodes replace node-3")


_NODE_COMMAND = re.compile(r"perdure nodes (undrain|remove) (node-\d)(?! --drain)")


@pytest.mark.parametrize("state", [NodeState.ALIVE, NodeState.DEAD])
@pytest.mark.parametrize("metadata", MemberState)
@pytest.mark.parametrize("is_lost", [False, True])
def test_commands_in_advice_are_accepted(
    state: NodeState, metadata: MemberState, is_lost: bool
) -> None:
    for storage, worker in itertools.product(StorageState, WorkerState):
        ill = node(NodeId(4), state, storage, worker)
        disks = (ill.value.storage_uuid,) if is_lost else ()
        value = msgspec.structs.replace(ill.value, metadata=metadata, lost_uuids=disks)
        seen = cluster(node(ONE), node(TWO), node(THREE), replace(ill, value=value))
        nodes = {known.node: known.value for known in seen.nodes}
        for problem in problems(seen):
            for verb, name in _NODE_COMMAND.findall(problem.advice):
                assert name == "node-4"
                if verb == "undrain":
                    assert membership.undrain(value).may_work
                else:
                    membership.remove(nodes, ill.node, {})


def test_lost_majority_of_metadata_has_advice_that_works() -> None:
    """Other nodes can't be chosen without a majority, and a node with an empty disk can't vote."""
    for two in (node(TWO, NodeState.DEAD), lost(TWO, NodeState.DEAD)):
        for found in problems(cluster(node(ONE), two, lost(THREE, NodeState.DEAD))):
            assert found.advice.endswith("perdure cluster recover --lost node-2,node-3")
    (found,) = problems(cluster(node(ONE), lost(TWO), lost(THREE)))
    assert found.advice.startswith("stop node-2, node-3, and run: perdure cluster recover")


def test_log_that_waits_for_lost_disks_has_advice() -> None:
    def waiting(reason: str, *nodes: NodeStatus) -> ClusterStatus:
        wait = Wait(reason, tuple(disk(known.node) for known in nodes))
        return cluster(node(ONE), *nodes, part=partition(None, waiting=wait))

    words = "partition 0 can't be recovered"
    dead, gone = node(TWO, NodeState.DEAD), lost(THREE, NodeState.DEAD)
    found = advice(waiting("seal_quorum", dead, gone), words)
    assert found.startswith("start node-2 with the original disks")
    assert found.endswith("perdure cluster recover --lost node-2,node-3")
    found = advice(waiting("seal_quorum", lost(TWO, NodeState.DEAD), gone), words)
    assert found.endswith("perdure cluster recover --lost node-2,node-3")
    repair = partition(None, waiting=Wait("repair_copies", (disk(THREE),)))
    seen = cluster(node(ONE), node(TWO), gone, part=repair)
    assert advice(seen, words).startswith("wait a moment")


def test_single_metadata_member_is_a_problem() -> None:
    standby = [node(number) for number in (TWO, THREE)]
    alone = [
        replace(one, value=msgspec.structs.replace(one.value, metadata=MemberState.STANDBY))
        for one in standby
    ]
    found = advice(cluster(node(ONE), *alone), "node-1 is the only metadata voter")
    assert found.endswith("perdure cluster voters --auto")


def test_drained_and_stopped_node_can_be_removed() -> None:
    gone = node(NodeId(4), NodeState.DEAD, StorageState.DISABLED, WorkerState.DISABLED)
    value = msgspec.structs.replace(gone.value, metadata=MemberState.STANDBY)
    (found,) = problems(cluster(node(ONE), node(TWO), node(THREE), replace(gone, value=value)))
    assert found.severity is Severity.NOTE
    assert found.advice == "remove it: perdure nodes remove node-4"


def test_dead_node_is_not_reported_as_behind() -> None:
    dead = cluster(node(ONE), node(TWO), node(THREE, NodeState.DEAD), part=partition(lag=5000))
    assert not any("records behind" in problem.what for problem in problems(dead))


@pytest.mark.parametrize(
    ("files", "named"),
    [
        ({}, None),
        ({"node-1": b"a", "node-2": b"a", "node-3": b"a"}, None),
        (
            {"node-1": b"a", "node-2": b"b"},
            "the access file on node-1 differs from the one on node-2, node-3:",
        ),
        ({"node-2": b"a", "node-3": b"b"}, None),  # this node has no file
    ],
)
def test_access_files_have_to_be_the_same(files: dict[str, bytes], named: str | None) -> None:
    found = problems(cluster(findings=MaintenanceResults(access_files=files)))
    texts = [each.what for each in found if "access file" in each.what]
    assert [text.startswith(named or "?") for text in texts] == [True] * (named is not None), texts
