"""Tests starts with every combination of disk and metadata, and changes of node states."""

import contextlib
import random

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from perdure.cluster.protocol import membership, segment_chain
from perdure.cluster.protocol.disk_generation import StartDecision
from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.cluster.protocol.membership import (
    Addresses,
    MemberState,
    NodeMeta,
    NodeRole,
    StorageState,
    WorkerState,
)
from perdure.cluster.protocol.node_start import DiskMarker, NodeProfile, StartPlan, plan_start
from perdure.cluster.protocol.segment_chain import PartitionMeta, Replicas
from perdure.core.errors import (
    DataDirectoryDamaged,
    DataDirectoryForeign,
    MembershipRefused,
    MetadataRegressed,
    PerdureError,
)

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)
UUID = "aa" * 16
NEW_UUID = "ff" * 16


def _profile(
    name: str = "n1", *, new_disk_uuid: str = NEW_UUID, incarnation: int = 99
) -> NodeProfile:
    return NodeProfile(
        name=name,
        addresses=Addresses("h:5122", "http://h:8080", "http://h:9070"),
        zone="z1",
        host="h1",
        roles=tuple(NodeRole),
        software="1.0",
        incarnation=incarnation,
        new_disk_uuid=new_disk_uuid,
    )


def _node(name: str = "n1", generation: int = 5, **fields: object) -> NodeMeta:
    return msgspec.structs.replace(NodeMeta(name, generation, 7, UUID), **fields)


def test_value_of_single_node_is_decoded() -> None:
    old = msgspec.msgpack.encode(
        {"name": "n1", "generation": 3, "incarnation": 8, "storage_uuid": UUID}
    )
    node = msgspec.msgpack.decode(old, type=NodeMeta)
    assert (node.storage, node.worker, node.may_store, node.may_work) == (
        StorageState.READ_WRITE,
        WorkerState.ACTIVE,
        True,
        True,
    )
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(node), type=NodeMeta) == node
    assert node.writer(ONE) == Writer(ONE, 3, 8)
    assert node.member(ONE) == Member(ONE, bytes.fromhex(UUID))


# --- Starts -------------------------------------------------------------------------------------


def test_first_nodes_get_dense_ids() -> None:
    nodes: dict[NodeId, NodeMeta] = {}
    for number in range(1, 4):
        plan = plan_start(nodes, None, _profile(f"n{number}", new_disk_uuid=f"{number:032x}"))
        assert (plan.node, plan.decision, plan.is_new) == (number, StartDecision.JOIN, True)
        assert plan.value.storage is StorageState.PROVISIONING
        assert not plan.value.may_store
        nodes[plan.node] = plan.value


def test_id_of_removed_node_is_not_reused() -> None:
    nodes = {ONE: _node(), TWO: _node("n2", is_removed=True)}
    assert plan_start(nodes, None, _profile("n2")).node == THREE


@pytest.mark.parametrize("marker_generation", [5, 6])
def test_start_publishes_next_generation(marker_generation: int) -> None:
    nodes = {ONE: _node(generation=5)}
    plan = plan_start(nodes, DiskMarker(ONE, marker_generation, UUID), _profile())
    assert (plan.decision, plan.node, plan.is_new) == (StartDecision.START, ONE, False)
    assert (plan.value.generation, plan.value.incarnation) == (6, 99)
    assert (plan.value.zone, plan.value.host) == ("z1", "h1")
    assert (plan.value.storage, plan.value.lost_uuids) == (StorageState.READ_WRITE, ())


@pytest.mark.parametrize(
    ("generation", "disk", "error"),
    [
        (1, "bb", DataDirectoryForeign),
        (3, "bb", DataDirectoryForeign),
        (5, "cc", DataDirectoryForeign),
        (4, UUID, DataDirectoryDamaged),
    ],
)
def test_unexpected_disk_is_refused_until_the_current_one_is_fenced(
    generation: int, disk: str, error: type[PerdureError]
) -> None:
    node, marker = _node(lost_uuids=("bb",)), DiskMarker(ONE, generation, disk)
    with pytest.raises(error, match="Nothing was changed"):
        plan_start({ONE: node}, marker, _profile())
    plan = plan_start({ONE: membership.mark_lost(node)}, marker, _profile())
    assert plan.decision is StartDecision.DATA_LOSS and plan.value.is_disk_lost


def test_replacement_disk_survives_an_interrupted_first_start() -> None:
    nodes = {ONE: membership.mark_lost(_node())}
    repeated = plan_start(nodes, DiskMarker(ONE, 6, NEW_UUID), _profile(new_disk_uuid="dd"))
    assert repeated == plan_start(nodes, None, _profile())


def test_start_detects_rolled_back_metadata() -> None:
    with pytest.raises(
        MetadataRegressed,
        match="generation 7 of this node, but the metadata only records generation 5",
    ):
        plan_start({ONE: _node()}, DiskMarker(ONE, 7, UUID), _profile())
    with pytest.raises(MetadataRegressed, match="has no such node"):
        plan_start({}, DiskMarker(ONE, 7, UUID), _profile())


@pytest.mark.parametrize("state", list(StorageState))
def test_start_of_known_node_with_empty_disk(state: StorageState) -> None:
    plan = plan_start({ONE: _node(storage=state)}, None, _profile())
    was_writable = state in (StorageState.READ_WRITE, StorageState.READ_ONLY)
    assert plan.decision is (StartDecision.DATA_LOSS if was_writable else StartDecision.JOIN)
    assert (plan.value.generation, plan.value.storage_uuid) == (6, NEW_UUID)
    is_known = state is StorageState.DATA_LOSS  # the new disk replaces the lost one
    wanted = StorageState.PROVISIONING if is_known else state
    assert plan.value.storage is (StorageState.DATA_LOSS if was_writable else wanted)
    assert plan.value.lost_uuids == ((UUID,) if was_writable or is_known else ())


def test_data_directory_of_another_node_is_refused() -> None:
    for node, text in (
        (_node("other"), "is named 'other'"),
        (_node(is_removed=True), "was removed"),
    ):
        with pytest.raises(DataDirectoryForeign, match=text):
            plan_start({ONE: node}, DiskMarker(ONE, 5, UUID), _profile())


def test_unpublished_first_start_is_repeated() -> None:
    mark = DiskMarker(TWO, 1, NEW_UUID)
    for nodes, node in (({ONE: _node("a")}, 2), ({ONE: _node("a"), TWO: _node("b")}, 3)):
        plan = plan_start(nodes, mark, _profile())
        assert (plan.node, plan.is_new, plan.value.storage_uuid) == (node, True, NEW_UUID)


def test_name_in_use_is_refused() -> None:
    nodes = {ONE: _node("a"), TWO: _node("n1")}
    with pytest.raises(MembershipRefused, match="belongs to node 2"):
        plan_start(nodes, DiskMarker(THREE, 1, NEW_UUID), _profile())


def test_lost_disk_never_counts_again() -> None:
    lost = membership.mark_lost(_node())
    plan = plan_start({ONE: lost}, DiskMarker(ONE, 5, UUID), _profile())
    assert plan.decision is StartDecision.DATA_LOSS
    # Otherwise the node would lose the same disk again at each start.
    with pytest.raises(MembershipRefused, match="marked lost: stop the node, wipe its data"):
        membership.resume(plan.value)
    wiped = plan_start({ONE: plan.value}, None, _profile())
    assert wiped.decision is StartDecision.JOIN
    assert membership.serve_storage(wiped.value).may_store


@pytest.mark.parametrize("generation", [6, 9])
def test_disk_that_restored_metadata_does_not_expect_fences_both_disks(generation: int) -> None:
    nodes = {ONE: _node(may_be_outdated=True)}
    plan = plan_start(nodes, DiskMarker(ONE, generation, NEW_UUID), _profile())
    assert (plan.decision, plan.value.lost_uuids) == (StartDecision.DATA_LOSS, (UUID, NEW_UUID))


class _Machine:
    """A disk with its marker. The process on it may end between any two steps."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.marker: DiskMarker | None = None
        self.backups: list[DiskMarker | None] = [None]


def test_generations_are_unique_and_lost_disks_not_writable() -> None:
    for seed in range(300):
        dice = random.Random(seed)
        nodes: dict[NodeId, NodeMeta] = {}
        machines = [_Machine(name) for name in ("a", "b", "c")]
        runs: set[tuple[int, int]] = set()
        for step in range(40):
            machine = dice.choice(machines)
            fault = dice.random()
            if fault < 0.06:
                machine.marker = None
            elif fault < 0.12:
                machine.marker = dice.choice(machine.backups)
            machine.backups.append(machine.marker)
            seen = dict(nodes)  # may be outdated when the plan is published
            try:
                plan = plan_start(
                    seen, machine.marker, _profile(machine.name, new_disk_uuid=f"{step:032x}")
                )
            except PerdureError:
                machine.marker = None  # an operator wiped the disk
                continue
            machine.marker = DiskMarker(plan.node, plan.value.generation, plan.value.storage_uuid)
            if dice.random() < 0.3:
                continue  # ended before publishing
            run = (int(plan.node), plan.value.generation)
            assert run not in runs
            runs.add(run)
            _publish(nodes, plan, dice)
        assert sorted(nodes) == list(range(1, len(nodes) + 1))
        names = [node.name for node in nodes.values() if not node.is_removed]
        assert len(names) == len(set(names))


def _publish(nodes: dict[NodeId, NodeMeta], plan: StartPlan, dice: random.Random) -> None:
    value = plan.value
    before = nodes.get(plan.node)
    assert (before is None) is plan.is_new
    assert before is None or value.generation == before.generation + 1
    if value.storage is StorageState.DATA_LOSS and dice.random() < 0.5:
        with contextlib.suppress(MembershipRefused):
            value = membership.resume(value)
    if value.storage is StorageState.PROVISIONING:
        try:
            value = membership.serve_storage(value)
        except MembershipRefused:
            assert value.storage_uuid in value.lost_uuids
    assert not value.may_store or value.storage_uuid not in value.lost_uuids
    nodes[plan.node] = value


# --- State changes ------------------------------------------------------------------------------


@pytest.mark.parametrize("before", list(StorageState))
def test_allowed_storage_state_changes(before: StorageState) -> None:
    allowed = {
        membership.serve_storage: {StorageState.PROVISIONING, StorageState.READ_ONLY},
        membership.resume: {
            StorageState.DATA_LOSS,
            StorageState.DISABLED,
            StorageState.PROVISIONING,
            StorageState.READ_WRITE,
        },
        membership.mark_lost: set(StorageState),
    }
    for edit, sources in allowed.items():
        node = _node(storage=before)
        if before in sources:
            edited = edit(node)
            assert edited != node or edit is membership.resume
        else:
            with pytest.raises(MembershipRefused, match=r"can't change|nodes undrain n1"):
                edit(node)
        with pytest.raises(MembershipRefused, match="was removed"):
            edit(_node(storage=before, is_removed=True))


def _partition(
    replicas: tuple[int, ...],
    *,
    leader: int = 1,
    nodeset: tuple[int, ...] = (1, 2, 3),
    following: tuple[int, ...] | None = None,
) -> PartitionMeta:
    writer = Writer(NodeId(leader), 1, 1)
    claimed = segment_chain.claim(segment_chain.empty(), writer, "test")
    assert claimed.claim is not None
    members = tuple(Member(NodeId(node), b"S") for node in nodeset)
    meta = segment_chain.extend(claimed, claimed.claim, 0, members, 2)
    assert meta is not None
    ids = tuple(NodeId(node) for node in replicas)
    next_ids = tuple(NodeId(node) for node in following) if following is not None else None
    return msgspec.structs.replace(meta, replicas=Replicas(ids, next_ids))


def test_draining_nodes_do_not_count_as_remaining_storage() -> None:
    nodes = {node: _node(f"n{node}") for node in (ONE, TWO, THREE)}
    nodes[ONE] = membership.drain(nodes, ONE, 2)
    assert nodes[ONE].may_store  # until the partitions have moved
    with pytest.raises(MembershipRefused, match="add a node first"):
        membership.drain(nodes, TWO, 2)


def test_start_publishes_metadata_role() -> None:
    profile = replace(_profile(), metadata=MemberState.VOTER)
    joined = plan_start({}, None, profile)
    assert joined.value.metadata is MemberState.VOTER
    again = plan_start(
        {joined.node: joined.value},
        DiskMarker(joined.node, 1, joined.value.storage_uuid),
        _profile(),
    )
    assert again.value.metadata is MemberState.STANDBY


def test_drain_advances_step_by_step() -> None:
    nodes = {node: _node(f"n{node}") for node in (ONE, TWO, THREE, NodeId(4))}
    nodes[ONE] = membership.drain(nodes, ONE, 2)
    for partitions, worker, storage in (
        ({0: _partition((1, 2, 3))}, WorkerState.DRAINING, StorageState.READ_WRITE),
        ({0: _partition((1, 2, 3), leader=2)}, WorkerState.DRAINING, StorageState.READ_WRITE),
        ({0: _partition((2, 3, 4))}, WorkerState.DRAINING, StorageState.READ_WRITE),
        ({0: _partition((2, 3), following=(1, 2))}, WorkerState.DRAINING, StorageState.READ_WRITE),
        ({0: _partition((2, 3, 4), leader=2)}, WorkerState.DISABLED, StorageState.READ_WRITE),
        ({0: _partition((2, 3, 4), leader=2)}, WorkerState.DISABLED, StorageState.READ_ONLY),
        ({0: _partition((2, 3, 4), leader=2)}, WorkerState.DISABLED, StorageState.READ_ONLY),
        (
            {0: _partition((2, 3, 4), leader=2, nodeset=(2, 3, 4))},
            WorkerState.DISABLED,
            StorageState.DISABLED,
        ),
    ):
        nodes[ONE] = membership.advance_drain(nodes, ONE, partitions) or nodes[ONE]
        assert (nodes[ONE].worker, nodes[ONE].storage) == (worker, storage)
    partitions = {0: _partition((2, 3, 4), leader=2, nodeset=(2, 3, 4))}
    assert membership.advance_drain(nodes, ONE, partitions) is None
    assert membership.removal_blockers(nodes, ONE, partitions) == []
    nodes[ONE] = membership.remove(nodes, ONE, partitions)
    assert membership.next_id(nodes) == 5
    with pytest.raises(MembershipRefused, match="no node 1"):
        membership.removal_blockers(nodes, ONE, partitions)


def test_operators_may_repeat_commands() -> None:
    """The response to the first one may have been lost."""
    nodes = {node: _node(f"n{node}") for node in (ONE, TWO, THREE)}
    lost = replace(_node(), storage=StorageState.DATA_LOSS)
    nodes[ONE] = drained = membership.drain(nodes, ONE, 2)
    nodes[THREE] = membership.mark_lost(nodes[THREE])  # too few are left for another drain
    assert membership.drain(nodes, ONE, 2) == drained
    for edit, value in (
        (membership.undrain, drained),
        (membership.mark_lost, _node()),
        (membership.resume, lost),
    ):
        once = edit(value)
        assert edit(once) == once


def test_removal_blockers_are_listed() -> None:
    nodes = {ONE: _node(metadata=MemberState.VOTER), TWO: _node("n2")}
    partitions = {
        3: _partition((1, 2)),
        4: _partition((2,), leader=2, nodeset=(2,)),
        5: _partition((1, 2), leader=2),
    }
    assert membership.removal_blockers(nodes, ONE, partitions) == [
        "it accepts partitions: add --drain",
        "it leads partition 3",
        "it has a replica of partitions 3, 5",
        "it stores the log of partitions 3, 5, and still receives records",
        "it holds metadata: add --drain to move that too",
    ]
    writer = Writer(TWO, 1, 2)
    claimed = segment_chain.claim(partitions[5], writer, "test")
    assert claimed.claim is not None
    moved = segment_chain.extend(claimed, claimed.claim, 7, (Member(TWO, b"S"),), 1)
    assert moved is not None
    assert membership.removal_blockers(nodes, ONE, {5: moved})[2:-1] == [
        "it stores the log of partition 5, until it is copied"
    ]
    nodes[TWO] = _node("n2", worker=WorkerState.DRAINING)
    assert membership.removal_blockers(nodes, TWO, {}) == [
        "it is being drained",
        "its storage is read_write, not disabled yet",
    ]
    with pytest.raises(MembershipRefused, match="can't be removed: it accepts partitions"):
        membership.remove(nodes, ONE, partitions)


def test_drain_needs_enough_remaining_nodes() -> None:
    nodes = {ONE: _node(), TWO: _node("n2")}
    with pytest.raises(MembershipRefused, match="1 nodes have writable storage"):
        membership.drain(nodes, ONE, 2)
    assert membership.drain(nodes, ONE, 1).worker is WorkerState.DRAINING
    nodes[TWO] = _node("n2", worker=WorkerState.DRAINING)
    with pytest.raises(MembershipRefused, match="only one that accepts partitions"):
        membership.drain(nodes, ONE, 1)
    with pytest.raises(MembershipRefused, match="no node 9"):
        membership.drain(nodes, NodeId(9), 1)


def test_undrain_restores_worker_and_storage() -> None:
    for worker in WorkerState:
        for storage in (StorageState.READ_WRITE, StorageState.READ_ONLY):
            node = membership.undrain(_node(worker=worker, storage=storage))
            assert node.may_work
            assert node.may_store
        drained = membership.undrain(_node(worker=worker, storage=StorageState.DISABLED))
        assert membership.serve_storage(drained).may_store
        assert drained.may_work


def test_undrain_does_not_hide_a_lost_disk() -> None:
    drained = _node(worker=WorkerState.DISABLED, storage=StorageState.DISABLED)
    node = membership.undrain(replace(drained, lost_uuids=(drained.storage_uuid,)))
    assert (node.may_work, node.storage) == (True, StorageState.DATA_LOSS)


_EDITS = ("drain", "undrain", "advance", "lost", "resume", "serve", "remove", "start", "wipe")


@pytest.mark.smoke
@given(st.lists(st.tuples(st.sampled_from(_EDITS), st.integers(1, 3)), max_size=60))
def test_random_edits_keep_states_valid(edits: list[tuple[str, int]]) -> None:
    nodes = {NodeId(n): _node(f"n{n}", storage_uuid=f"{n:032x}") for n in (1, 2, 3)}
    partitions = {0: _partition((), leader=9, nodeset=(9,))}
    for step, (edit, number) in enumerate(edits):
        node = NodeId(number)
        before = nodes[node]
        try:
            nodes[node] = _edit(edit, nodes, node, step, partitions=partitions) or before
        except PerdureError:
            continue
        after = nodes[node]
        assert not before.is_removed or after == before
        assert after.generation >= before.generation
        assert set(before.lost_uuids) <= set(after.lost_uuids)
        assert not after.may_store or after.storage_uuid not in after.lost_uuids
        assert not after.is_removed or after.storage is StorageState.DISABLED


def _edit(
    edit: str,
    nodes: dict[NodeId, NodeMeta],
    node: NodeId,
    step: int,
    *,
    partitions: dict[int, PartitionMeta],
) -> NodeMeta | None:
    value = nodes[node]
    mark = DiskMarker(node, value.generation, value.storage_uuid)
    profile = replace(_profile(value.name), new_disk_uuid=f"{100 + step:032x}")
    match edit:
        case "drain":
            return membership.drain(nodes, node, 1)
        case "undrain":
            return membership.undrain(value)
        case "advance":
            return membership.advance_drain(nodes, node, partitions)
        case "lost":
            return membership.mark_lost(value)
        case "resume":
            return membership.resume(value)
        case "serve":
            return membership.serve_storage(value)
        case "remove":
            return membership.remove(nodes, node, partitions)
        case "start":
            return plan_start(nodes, mark, profile).value
        case _:
            plan = plan_start(nodes, None, profile)
            return plan.value if plan.node == node else None
