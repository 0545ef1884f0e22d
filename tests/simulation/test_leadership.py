"""Scenarios of leadership: kills, pauses, cuts, drains and lost responses.

``SEED=17 make sim`` runs a single seed of the random histories (test_leadership_histories.py).
"""

import asyncio
from collections import Counter
from collections.abc import Callable

import pytest
from tests.simulation.harness.leadership.leadership_scenarios import (
    play,
    some_leader,
    wait_until_balanced,
)
from tests.simulation.harness.leadership.simulated_leadership import (
    FakeReplica,
    SimNode,
    SimulatedLeadership,
)

from perdure.admin.problems.cluster_status import clustered_status
from perdure.admin.problems.link_problems import link_problems
from perdure.admin.problems.problem_types import Severity
from perdure.cluster.protocol import membership, segment_chain
from perdure.cluster.protocol.controller import BALANCE_PAUSE_MS, ControllerCore, Decision, View
from perdure.cluster.protocol.disk_generation import StartDecision
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.leadership import ReplicaState
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import StorageState, WorkerState
from perdure.cluster.protocol.segment_chain import PartitionMeta, pin
from perdure.core.errors import MembershipRefused, StoreAheadOfLog
from perdure.core.limits import CUT_OFF_RESIGN_MS, NOMINATION_GRACE_MS

# --- Scenarios ----------------------------------------------------------------------------------


@pytest.mark.slow
def test_new_cluster_leads_all_partitions_evenly() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        assert await world.until(world.is_led, 5) < 5
        await wait_until_balanced(world)
        metas = world.membership().partitions
        assert all(len(meta.replicas.current) == 3 for meta in metas.values())
        assert world.leader_imbalance() == 0

    play(scenario)


@pytest.mark.long
def test_idle_cluster_keeps_leaders() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        before = world.epochs(), world.registers.writes
        await asyncio.sleep(300)
        assert (world.epochs(), world.registers.writes) == before

    play(scenario)


@pytest.mark.slow
@pytest.mark.parametrize("stall_s", [0.2, 1.0])
def test_short_pauses_depose_no_leader(stall_s: float) -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        before = world.epochs()
        for _ in range(60):
            node = world.dice.choice(world.nodes)
            node.gate.close()
            await asyncio.sleep(stall_s)
            node.gate.open()
            await asyncio.sleep(world.dice.random())
        assert world.epochs() == before

    play(scenario)


@pytest.mark.long
@pytest.mark.parametrize(("loses_power", "seconds"), [(False, 2.0), (True, 4.5)])
@pytest.mark.parametrize("size", [3, 5])
def test_dead_leader_is_replaced(loses_power: bool, seconds: float, size: int) -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        for node in list(world.nodes):
            await node.kill(loses_power=loses_power)
            assert await world.until(world.is_led, seconds) < seconds
            await node.start()
            await asyncio.sleep(20)

    play(scenario, size=size)


@pytest.mark.slow
def test_paused_leader_is_replaced_and_steps_down() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        paused = some_leader(world)
        paused.gate.close()
        others = [node for node in world.nodes if node is not paused]

        def is_followed() -> bool:
            return all(any(n.name in names for n in others) for names in world.leaders().values())

        await world.until(is_followed, 5)
        paused.gate.open()
        await world.until(world.is_led, 2)

    play(scenario)


async def _wake_unaware(world: SimulatedLeadership) -> None:
    """Pauses a leader until it is replaced. When it continues, it gets no hints about that."""
    await wait_until_balanced(world)
    world.registers.lost_hint_chance = 1.0
    paused = some_leader(world)
    paused.gate.close()
    others = [node for node in world.nodes if node is not paused]
    await world.until(
        lambda: all(any(n.name in names for n in others) for names in world.leaders().values()), 30
    )
    paused.gate.open()
    await asyncio.sleep(2)
    await world.until(world.is_led, 30)


@pytest.mark.slow
def test_deposed_leader_without_hints_commits_nothing() -> None:
    assert play(_wake_unaware).happened["ended: sealed"] > 0


@pytest.mark.slow
def test_deposed_leader_commits_without_seals(monkeypatch: pytest.MonkeyPatch) -> None:
    async def seal_nothing(replica: FakeReplica, segment: object) -> None:
        """Leave the old leader's segment open."""

    monkeypatch.setattr(FakeReplica, "_seal", seal_nothing)
    with pytest.raises(AssertionError, match="a commit of epoch"):
        play(_wake_unaware)


@pytest.mark.slow
def test_stopping_node_hands_over_leadership() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        leaving = some_leader(world)
        led = [p for p, names in world.leaders().items() if names == [leaving.name]]
        ended = world.happened["ended: handed over"]
        stopping = asyncio.ensure_future(leaving.stop())
        await world.until(lambda: not any(leaving.name in n for n in world.leaders().values()), 1)
        await stopping
        await world.until(world.is_led, 1)
        assert world.happened["ended: handed over"] == ended + len(led)
        assert world.happened["leader gone"] == 0

    play(scenario)


@pytest.mark.slow
def test_drained_node_loses_all_partitions() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        draining = world.nodes[1]
        assert draining.life is not None
        node = draining.life.joined.node
        plane = world.plane()
        await plane.membership.edit_node(
            node, lambda _: membership.drain(plane.membership.nodes, node, 2)
        )
        await world.until(lambda: not membership_holds(world, node), 240)
        await world.until(world.is_led, 5)
        value = plane.membership.nodes[node]
        assert (value.worker, value.storage) == (WorkerState.DISABLED, StorageState.DISABLED)
        await plane.membership.edit_node(
            node, lambda _: membership.remove(plane.membership.nodes, node, {})
        )
        await world.until(lambda: draining.has_failed("MEMB0002"), 1)
        await draining.kill(expects_failure=True)
        await asyncio.sleep(30)
        assert world.is_led()

    play(scenario, size=4)


@pytest.mark.slow
@pytest.mark.parametrize("days", [2, -2])
def test_node_with_wrong_clock_leads_nothing(days: int) -> None:
    def led(world: SimulatedLeadership, name: str) -> bool:
        return any(name in names for names in world.leaders().values())

    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        wrong = some_leader(world)
        wrong.clock.offset_ms = days * 86_400_000
        await world.until(lambda: not led(world, wrong.name), 5)
        await world.until(world.is_led, 5)
        await wrong.kill()
        await wrong.start()
        for _ in range(600):
            await asyncio.sleep(0.1)
            assert not led(world, wrong.name)
        assert world.is_led()
        wrong.clock.offset_ms = 0
        await world.until(lambda: led(world, wrong.name), 60 + BALANCE_PAUSE_MS / 1000)

    play(scenario)


@pytest.mark.slow
def test_undrained_node_stores_log_again() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        node, found = NodeId(2), world.plane().membership
        await found.edit_node(node, lambda _: membership.drain(found.nodes, node, 2))
        await world.until(lambda: not membership_holds(world, node), 240)
        await found.edit_node(node, membership.undrain)
        await world.until(lambda: found.nodes[node].may_store, 30)
        await world.until(
            lambda: any(
                member.node == node
                for meta in found.partitions.values()
                for member in meta.chain[-1].nodeset
            ),
            60,
        )

    play(scenario, size=4)


def membership_holds(world: SimulatedLeadership, node: NodeId) -> list[str]:
    """Returns the reasons why a node can't be removed, after trimming closed segments."""
    found = world.plane().membership
    for partition, meta in list(found.partitions.items()):
        if len(meta.chain) > 1:
            asyncio.ensure_future(found.edit_partition(partition, _trim))  # noqa: RUF006
    return membership.removal_blockers(found.nodes, node, found.partitions)


def _trim(meta: PartitionMeta | None) -> PartitionMeta | None:
    return (
        segment_chain.trim_prefix(meta, 10**9) if meta is not None and len(meta.chain) > 1 else None
    )


@pytest.mark.slow
def test_pinned_partitions_move_to_their_node() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        plane = world.plane()
        for partition in range(3):
            await plane.membership.edit_partition(partition, _pin(NodeId(2)))
        await world.until(
            lambda: all(world.leaders()[p] == ["n2"] for p in range(3)),
            60 + BALANCE_PAUSE_MS / 1000,
        )

    play(scenario)


def _pin(node: NodeId) -> Callable[[PartitionMeta | None], PartitionMeta | None]:
    return lambda meta: pin(meta, node) if meta is not None else None


@pytest.mark.slow
def test_leaders_continue_without_metadata() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        before = world.epochs()
        for node in world.nodes:
            node.is_cut_from_metadata = True
        commits = Counter(world.log.commits)
        await asyncio.sleep(60)
        assert world.epochs() == before
        assert all(world.log.commits[p] > commits[p] + 300 for p in range(world.partitions))

    play(scenario)


@pytest.mark.slow
def test_replicas_claim_leadership_without_controller(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        monkeypatch.setattr(ControllerCore, "decide", _decide_nothing)
        node = some_leader(world)
        await node.kill()
        took = await world.until(world.is_led, NOMINATION_GRACE_MS / 1000 + 4)
        assert took > NOMINATION_GRACE_MS / 1000 - 1

    play(scenario)


def _decide_nothing(core: ControllerCore, now: int, view: View) -> list[Decision]:
    return []


@pytest.mark.long
def test_several_active_controllers(monkeypatch: pytest.MonkeyPatch) -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        monkeypatch.setattr("perdure.cluster.protocol.controller.controller", _every_node)
        before = world.epochs()
        await asyncio.sleep(120)
        assert world.epochs() - before <= 2
        node = some_leader(world)
        await node.kill()
        await world.until(world.is_led, 10)
        await node.start()
        await world.until(lambda: world.is_led() and world.leader_imbalance() <= 1, 200)

    play(scenario)


class _EveryNode:
    """Equal to every node, so that each considers itself the controller."""

    def __ne__(self, other: object) -> bool:
        return False


def _every_node(_: object) -> _EveryNode:
    return _EveryNode()


@pytest.mark.slow
@pytest.mark.parametrize("is_deaf", [True, False])
def test_leader_with_one_way_connection_is_replaced(is_deaf: bool) -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        node = some_leader(world)
        source, target = ("*", node.host) if is_deaf else (node.host, "*")
        world.network.cut(source, target)
        others = [each for each in world.nodes if each is not node]

        def is_followed() -> bool:
            return all(any(n.name in names for n in others) for names in world.leaders().values())

        await world.until(is_followed, 20)
        await world.until(world.is_led, CUT_OFF_RESIGN_MS / 1000 + 5)
        world.heal()
        await asyncio.sleep(30)
        assert world.is_led()

    play(scenario)


@pytest.mark.long
def test_cut_between_two_nodes_keeps_leaders() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        before = world.epochs()
        one, other = world.nodes[0].host, world.nodes[1].host
        world.network.cut(one, other)
        world.network.cut(other, one)
        await asyncio.sleep(120)
        assert world.epochs() == before
        assert world.is_led()

    play(scenario)


@pytest.mark.slow
def test_leader_is_not_handed_over_without_a_session(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("perdure.cluster.transport.route_race.FABRIC_DETOURS_MAX", 0)

    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        before, plane = world.epochs(), world.plane()
        world.network.cut(world.nodes[0].host, world.nodes[1].host)
        await asyncio.sleep(15)
        (problem,) = link_problems(clustered_status(plane, {}))
        assert problem.severity is Severity.CRITICAL
        led = plane.leaderships.led()
        plane.hand_over(led[0][0], 2)
        await asyncio.sleep(5)
        assert (plane.leaderships.led(), world.epochs()) == (led, before)

    play(scenario)


@pytest.mark.slow
def test_status_of_the_cluster() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        status = clustered_status(world.plane(), {})
        assert [(each.node, each.state) for each in status.nodes] == [
            (node, NodeState.ALIVE) for node in (1, 2, 3)
        ]
        assert status.controller == 1
        assert not status.is_isolated
        assert [each.partition for each in status.partitions] == list(range(world.partitions))
        led = [each for each in status.partitions if each.state is ReplicaState.LEADER]
        assert len(led) == 2
        assert all(each.epoch > 0 and each.broken_because is None for each in led)
        await world.nodes[2].kill()
        await asyncio.sleep(3)
        assert clustered_status(world.plane(), {}).nodes[2].state is NodeState.DEAD

    play(scenario)


@pytest.mark.slow
def test_tables_ahead_of_log_break_only_the_replica(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def refuse(replica: FakeReplica, *arguments: object) -> int:
        raise StoreAheadOfLog("restore it")

    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        node = some_leader(world)
        await node.kill()
        taking_over = FakeReplica.take_over
        monkeypatch.setattr(FakeReplica, "take_over", refuse)
        await world.until(
            lambda: any(ReplicaState.BROKEN in states.values() for states in world.states()), 5
        )
        monkeypatch.setattr(FakeReplica, "take_over", taking_over)
        await node.start()
        await world.until(world.is_led, 30)
        broken = [states for states in world.states() if ReplicaState.BROKEN in states.values()]
        assert broken

    play(scenario)


@pytest.mark.slow
def test_node_name_on_empty_disk_is_refused_while_in_use() -> None:
    async def scenario(world: SimulatedLeadership) -> None:
        await wait_until_balanced(world)
        running = world.nodes[1]
        duplicate = SimNode(world, 2)
        duplicate.host = "elsewhere:5122"
        with pytest.raises(MembershipRefused, match="node 2 is already running as 'n2'"):
            await duplicate.start()
        await running.kill()
        world.nodes[1] = duplicate
        await duplicate.start()
        assert duplicate.life is not None
        joined = duplicate.life.joined
        assert (joined.node, joined.verdict) == (
            2,
            StartDecision.DATA_LOSS,
        )
        await world.until(world.is_led, 30)
        metas = world.membership().partitions.values()
        lost = {member.storage_uuid for meta in metas for member in meta.chain[-1].nodeset}
        assert duplicate.life.joined.peer().storage_uuid not in lost

    play(scenario)
