"""Tests the failure detector of one node, and many of them in a network with faults."""

import random
from collections import defaultdict, deque
from collections.abc import Callable, Iterable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from perdure.cluster.protocol.failure_detector import (
    FD_REPORT_TICKS,
    AnnouncedState,
    Effect,
    FailureDetector,
    Gossip,
    HeartbeatCounter,
    NodeChanged,
    NodeState,
    Replaced,
    ReplicaReport,
    Report,
    Role,
    SendGossip,
    UnknownNode,
)
from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.core.limits import (
    FD_DEAD_TICKS,
    FD_ISOLATED_TICKS,
    FD_PORT_CLOSED_TICKS,
    FD_RESET_TICKS,
    FD_SUSPECT_TICKS,
)

ONE, TWO, THREE = NodeId(1), NodeId(2), NodeId(3)


def _writer(node: int, generation: int = 1) -> Writer:
    return Writer(NodeId(node), generation, 1000 * node + generation)


def _detector(members: Iterable[int] = (1, 2, 3)) -> FailureDetector:
    return FailureDetector(_writer(1), [NodeId(node) for node in members])


def _gossip(
    node: int,
    count: int,
    *,
    generation: int = 1,
    intention: AnnouncedState = AnnouncedState.WELL,
    of: Gossip | None = None,
) -> Gossip:
    other_beats = of.beats if of is not None else ()
    return Gossip((HeartbeatCounter(_writer(node, generation), count, intention), *other_beats))


def _tick(detector: FailureDetector, ticks: int) -> list[Effect]:
    return [effect for _ in range(ticks) for effect in detector.tick(0)]


def _changes(effects: list[Effect]) -> list[tuple[int, NodeState]]:
    return [(e.node, e.state) for e in effects if isinstance(e, NodeChanged)]


def test_node_without_heartbeat_is_suspect_then_dead() -> None:
    detector = _detector()
    assert detector.state(TWO) is NodeState.SUSPECT
    assert _changes(_tick(detector, FD_ISOLATED_TICKS - 1)) == []
    assert _changes(_tick(detector, 1)) == [(2, NodeState.DEAD), (3, NodeState.DEAD)]


def test_heartbeat_makes_alive_and_silence_makes_dead() -> None:
    detector = _detector()
    assert _changes(detector.on_gossip(_gossip(2, 1))) == [(2, NodeState.ALIVE)]
    assert detector.alive() == [1, 2]
    _tick(detector, FD_DEAD_TICKS - 1)
    assert detector.state(TWO) is NodeState.ALIVE
    _tick(detector, 1)
    assert detector.state(TWO) is NodeState.DEAD
    assert detector.is_gone(_writer(2))


def test_repeated_count_is_no_heartbeat() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 5))
    for _ in range(FD_DEAD_TICKS):
        detector.tick(0)
        detector.on_gossip(_gossip(2, 5))
        detector.on_gossip(_gossip(2, 4))
    assert detector.state(TWO) is NodeState.DEAD


def test_forwarded_count_must_grow_to_prove_life() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1, of=_gossip(3, 40)))
    assert detector.state(THREE) is NodeState.SUSPECT
    detector.on_gossip(_gossip(2, 2, of=_gossip(3, 41)))
    assert detector.state(THREE) is NodeState.ALIVE


def test_returning_node_is_suspect_for_a_while() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    _tick(detector, FD_DEAD_TICKS)
    assert _changes(detector.on_gossip(_gossip(2, 2))) == [(2, NodeState.SUSPECT)]
    for count in range(FD_SUSPECT_TICKS):
        assert detector.state(TWO) is NodeState.SUSPECT
        detector.on_gossip(_gossip(2, 3 + count))
        detector.tick(0)
    assert detector.state(TWO) is NodeState.ALIVE


def test_new_run_replaces_previous_run() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 100))
    assert not detector.is_gone(_writer(2))
    effects = detector.on_gossip(_gossip(2, 1, generation=2))
    assert effects == [NodeChanged(TWO, _writer(2, 2), NodeState.ALIVE)]
    assert detector.is_gone(_writer(2))
    assert not detector.is_gone(_writer(2, 2))
    assert detector.on_gossip(_gossip(2, 101)) == []
    assert detector.writer(TWO) == _writer(2, 2)


def test_lost_connection_shortens_timeout() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    _tick(detector, 1)
    assert detector.on_connection(TWO, False) == []
    _tick(detector, FD_RESET_TICKS - 2)
    assert detector.state(TWO) is NodeState.ALIVE
    assert (2, NodeState.DEAD) in _changes(_tick(detector, 1))


def test_lost_connection_after_silence_means_dead() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    _tick(detector, FD_RESET_TICKS)
    assert _changes(detector.on_connection(TWO, False)) == [(2, NodeState.DEAD)]


def test_closed_port_shortens_timeout_further() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    _tick(detector, 1)
    detector.on_connection(TWO, False)
    assert detector.on_port_closed(TWO) == []
    assert _changes(_tick(detector, FD_PORT_CLOSED_TICKS - 1)) == [(2, NodeState.DEAD)]


def test_node_with_forwarded_heartbeats_survives_closed_port() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    for count in range(2, 30):
        detector.on_port_closed(TWO)
        detector.on_gossip(
            Gossip(
                (HeartbeatCounter(_writer(3), count, AnnouncedState.WELL), *_gossip(2, count).beats)
            )
        )
        _tick(detector, 1)
        assert detector.state(TWO) is NodeState.ALIVE
    detector.on_connection(TWO, True)
    _tick(detector, FD_PORT_CLOSED_TICKS)
    assert detector.state(TWO) is NodeState.ALIVE


def test_reconnecting_restores_timeout() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    detector.on_connection(TWO, False)
    detector.on_connection(TWO, True)
    _tick(detector, FD_DEAD_TICKS - 1)
    assert detector.state(TWO) is NodeState.ALIVE


@pytest.mark.parametrize(
    ("intention", "state"),
    [
        (AnnouncedState.STOPPING, NodeState.STOPPING),
        (AnnouncedState.FAILING_OVER, NodeState.FAILING_OVER),
        (AnnouncedState.GONE, NodeState.DEAD),
    ],
)
def test_announced_intention_determines_state(intention: AnnouncedState, state: NodeState) -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    assert _changes(detector.on_gossip(_gossip(2, 2, intention=intention))) == [(2, state)]
    assert detector.alive() == [1]


def test_leaving_node_is_dead_at_once() -> None:
    leaver, stayer = FailureDetector(_writer(2), [ONE, TWO]), _detector()
    stayer.on_gossip(_gossip(2, 1))
    leaver.tick(0)
    for effect in leaver.leave():
        assert isinstance(effect, SendGossip)
        if effect.to == ONE:
            stayer.on_gossip(effect.gossip)
    assert stayer.state(TWO) is NodeState.DEAD
    assert stayer.on_gossip(_gossip(2, 1, generation=2)) != []
    assert stayer.state(TWO) is NodeState.ALIVE


def test_later_run_of_same_node_is_reported() -> None:
    detector = _detector()
    assert Replaced(_writer(1, 2)) in detector.on_gossip(
        _gossip(2, 1, of=_gossip(1, 7, generation=2))
    )
    assert detector.on_gossip(_gossip(2, 2, of=_gossip(1, 7, generation=0))) == []


def test_second_process_with_same_generation_is_ignored_and_counted() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    clone = Gossip((HeartbeatCounter(Writer(TWO, 1, 77), 9, AnnouncedState.WELL),))
    assert detector.on_gossip(clone) == []
    assert (detector.writer(TWO), detector.conflicts) == (_writer(2), 1)


def test_gossip_of_unknown_node_is_reported_and_ignored() -> None:
    detector = _detector()
    assert detector.on_gossip(_gossip(9, 1, of=_gossip(2, 5))) == [UnknownNode(NodeId(9))]
    assert detector.writer(TWO) is None


def test_removed_members_are_dead() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    assert _changes(detector.set_members([ONE, THREE])) == [(2, NodeState.DEAD)]
    assert detector.is_gone(_writer(2))
    assert detector.on_gossip(_gossip(3, 1, of=_gossip(2, 9))) != []
    assert detector.state(TWO) is NodeState.DEAD


def test_node_without_gossip_is_isolated_and_fails_over() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(2, 1))
    _tick(detector, FD_ISOLATED_TICKS)
    assert not detector.is_isolated
    sent = _tick(detector, 1)
    assert detector.is_isolated
    moods = {e.gossip.beats[0].intention for e in sent if isinstance(e, SendGossip)}
    assert moods == {AnnouncedState.FAILING_OVER}
    assert detector.alive() == []


def test_node_without_echo_is_isolated() -> None:
    detector = _detector()
    for count in range(FD_ISOLATED_TICKS + 1):
        detector.tick(0)
        detector.on_gossip(_gossip(2, count + 1))
    assert detector.is_isolated
    echo = Gossip(
        (
            HeartbeatCounter(_writer(2), 99, AnnouncedState.WELL),
            HeartbeatCounter(_writer(1), FD_ISOLATED_TICKS, AnnouncedState.WELL),
        )
    )
    detector.on_gossip(echo)
    assert not detector.is_isolated


def test_survivor_of_two_nodes_is_not_isolated() -> None:
    detector = _detector((1, 2))
    _tick(detector, 10 * FD_ISOLATED_TICKS)
    assert not detector.is_isolated
    assert detector.alive() == [1]


def test_reports_are_sent_at_intervals() -> None:
    detector = _detector((1, 2))
    replica = ReplicaReport(3, Role.LEADER, 5, 10, 9)
    detector.set_report(Report(7, False, (replica,)))
    assert detector.replica_report(_writer(1), 3) == replica
    detector.on_gossip(_gossip(2, 1))
    ticks = [
        any(isinstance(e, SendGossip) and e.gossip.report is not None for e in detector.tick(0))
        for _ in range(FD_REPORT_TICKS + 1)
    ]
    assert ticks == [True, *[False] * (FD_REPORT_TICKS - 1), True]
    detector.send_report_soon()
    assert any(isinstance(e, SendGossip) and e.gossip.report for e in detector.tick(0))


def test_every_peer_of_a_large_cluster_gets_each_report() -> None:
    detector = _detector(range(1, 101))

    def recipients(ticks: int) -> list[int]:
        sent = [effect for effect in _tick(detector, ticks) if isinstance(effect, SendGossip)]
        return sorted(each.to for each in sent if each.gossip.report is not None)

    assert recipients(1) == recipients(FD_REPORT_TICKS) == list(range(2, 101))
    detector.send_report_soon()
    assert recipients(1) == list(range(2, 101))


def test_report_counts_although_its_heartbeat_was_forwarded_before() -> None:
    detector = _detector()
    detector.on_gossip(_gossip(3, 1, of=_gossip(2, 5)))
    report = Report(3)
    detector.on_gossip(Gossip(_gossip(2, 5).beats, report))
    assert detector.state(TWO) is NodeState.ALIVE
    assert detector.report_of(TWO) == report
    detector.on_gossip(_gossip(3, 2, of=_gossip(2, 6)))
    detector.on_gossip(Gossip(_gossip(2, 6).beats, Report(4)))
    assert detector.report_of(TWO) == Report(4)


def test_latest_report_is_kept_until_restart() -> None:
    detector = _detector()
    replica = ReplicaReport(3, Role.LEADER, 5, 10, 9)
    report = Report(1, True, (replica,))
    detector.on_gossip(Gossip(_gossip(2, 1).beats, report))
    assert detector.replica_report(_writer(2), 3) == replica
    detector.on_gossip(_gossip(2, 2))
    detector.on_gossip(Gossip(_gossip(2, 1).beats, Report(5)))  # an old report that arrives late
    assert detector.report_of(TWO) == report
    detector.on_gossip(_gossip(2, 1, generation=2))
    assert detector.report_of(TWO) == Report()
    assert detector.replica_report(_writer(2), 3) is None
    assert detector.replica_report(_writer(2, 2), 3) is None


@pytest.mark.smoke
@given(st.lists(st.tuples(st.integers(2, 3), st.integers(0, 3), st.integers(0, 9)), max_size=30))
def test_generations_and_counts_only_grow(beats: list[tuple[int, int, int]]) -> None:
    detector = _detector()
    known = {2: (0, 0), 3: (0, 0)}
    for node, generation, count in beats:
        detector.on_gossip(_gossip(node, count, generation=generation))
        writer = detector.writer(NodeId(node))
        assert writer is not None
        known[node] = max(known[node], (generation, count))
        assert writer.generation == known[node][0]


# --- Many nodes in a network with faults ----------------------------------------------------------


class Network:
    """Nodes that tick in random order. Messages take up to a tick, and may get lost."""

    def __init__(self, size: int, seed: int, loss: float = 0.0) -> None:
        self.dice = random.Random(seed)
        self.loss = loss
        ids = [NodeId(number) for number in range(1, size + 1)]
        self.nodes = {node: FailureDetector(_writer(node), ids) for node in ids}
        self.cut: set[tuple[NodeId, NodeId]] = set()
        self.down: set[NodeId] = set()
        self.stalled: set[NodeId] = set()
        self.waiting: dict[NodeId, deque[Gossip]] = defaultdict(deque)
        self.seen: list[tuple[NodeId, NodeId, NodeState]] = []

    def ticks(self, count: int) -> None:
        for _ in range(count):
            order = list(self.nodes)
            self.dice.shuffle(order)
            for node in order:
                if node not in self.down and node not in self.stalled:
                    self._run(node)

    def _run(self, node: NodeId) -> None:
        waiting = self.waiting[node]
        effects = self.nodes[node].tick(self.dice.getrandbits(64))
        while waiting:
            effects.extend(self.nodes[node].on_gossip(waiting.popleft()))
        for effect in effects:
            if isinstance(effect, NodeChanged):
                self.seen.append((node, effect.node, effect.state))
            elif isinstance(effect, SendGossip):
                way = (node, effect.to)
                if way not in self.cut and self.dice.random() >= self.loss:
                    self.waiting[effect.to].append(effect.gossip)

    def count_deaths(self) -> int:
        return sum(state.is_gone for _, _, state in self.seen)

    def tick_until(self, condition: Callable[[], bool], ticks_max: int) -> int:
        for passed in range(ticks_max):
            if condition():
                return passed
            self.ticks(1)
        assert condition(), f"not within {ticks_max} ticks"
        return ticks_max

    def all_agree(self, node: NodeId, is_gone: bool) -> bool:
        return all(
            detector.state(node).is_gone is is_gone
            for other, detector in self.nodes.items()
            if other != node and other not in self.down
        )


SIZES = [3, 5, 24]


@pytest.mark.long
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("loss", [0.0, 0.1])
def test_no_false_deaths_in_lossy_network(size: int, loss: float) -> None:
    for seed in range(4 if size == 24 else 10):
        network = Network(size, seed, loss)
        network.ticks(300)
        assert network.count_deaths() == 0, f"seed {seed}"
        assert all(len(d.alive()) == size for d in network.nodes.values())


@pytest.mark.parametrize("size", SIZES)
def test_dead_node_is_noticed_by_all_in_bounded_time(size: int) -> None:
    network = Network(size, 1, loss=0.05)
    network.ticks(20)
    network.down.add(TWO)
    took = network.tick_until(lambda: network.all_agree(TWO, True), 2 * FD_DEAD_TICKS)
    assert took >= FD_DEAD_TICKS - 2
    assert {node for _, node, state in network.seen if state.is_gone} == {TWO}


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("stall", [1, FD_DEAD_TICKS - 5])
def test_short_pause_causes_no_deaths(size: int, stall: int) -> None:
    network = Network(size, 2)
    network.ticks(20)
    network.stalled.add(ONE)
    network.ticks(stall)
    network.stalled.clear()
    network.ticks(40)
    assert network.count_deaths() == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
def test_node_considers_no_other_dead_after_long_pause(size: int) -> None:
    network = Network(size, 3)
    network.ticks(20)
    network.stalled.add(ONE)
    network.ticks(200)
    network.stalled.clear()
    network.seen.clear()
    network.ticks(60)
    assert [seen for seen in network.seen if seen[0] == ONE and seen[2].is_gone] == []
    assert network.all_agree(ONE, False)


@pytest.mark.long
@pytest.mark.parametrize("size", SIZES)
def test_broken_link_between_two_nodes_is_bridged(size: int) -> None:
    network = Network(size, 4)
    network.ticks(20)
    network.cut = {(ONE, TWO), (TWO, ONE)}
    network.ticks(300)
    assert network.count_deaths() == 0


@pytest.mark.slow
@pytest.mark.parametrize("size", SIZES)
@pytest.mark.parametrize("is_deaf", [True, False])
def test_node_cut_off_in_one_direction_fails_over_and_returns(size: int, is_deaf: bool) -> None:
    network = Network(size, 5)
    network.ticks(20)
    others = [node for node in network.nodes if node != ONE]
    network.cut = {(o, ONE) if is_deaf else (ONE, o) for o in others}
    network.tick_until(lambda: network.all_agree(ONE, True), 2 * FD_ISOLATED_TICKS)
    network.tick_until(lambda: network.nodes[ONE].is_isolated, 2 * FD_ISOLATED_TICKS)
    assert not any(network.nodes[other].is_isolated for other in others)
    network.cut.clear()
    network.tick_until(lambda: len(network.nodes[TWO].alive()) == size, 3 * FD_SUSPECT_TICKS)
    network.tick_until(lambda: len(network.nodes[ONE].alive()) == size, 3 * FD_SUSPECT_TICKS)


@pytest.mark.parametrize("size", [5, 24])
def test_partitioned_network_heals(size: int) -> None:
    network = Network(size, 6)
    network.ticks(20)
    left = set(list(network.nodes)[: size // 2])
    network.cut = {
        (a, b) for a in network.nodes for b in network.nodes if (a in left) != (b in left)
    }
    network.tick_until(
        lambda: all(network.nodes[a].state(b).is_gone for a, b in network.cut), 4 * FD_DEAD_TICKS
    )
    network.cut.clear()
    network.tick_until(
        lambda: all(len(d.alive()) == size for d in network.nodes.values()), 4 * FD_SUSPECT_TICKS
    )
