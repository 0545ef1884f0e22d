"""Checks that the metadata members make progress while links stay broken.

Frames aren't relayed here, so Raft has to cope on its own. Each seed has three phases:

1. The random faults of ``SimulatedRaft`` leave the members with different terms and logs.
2. A random majority is repaired, and all other links stay faulty. That majority must commit.
3. Once all members have caught up, links fail again, except between the leader and a bare majority.
   The term must not change, even when those links are repaired.
"""

import random
from collections.abc import Iterable
from dataclasses import dataclass, replace
from itertools import combinations

from tests.simulation.harness.metadata.raft_members import TIMING, HardenedMachine
from tests.simulation.harness.metadata.simulated_raft import Machine, Plan, SimulatedRaft, Violation

from perdure.cluster.metadata.raft.member import Sizes
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.raft.state_machine import Applied, Barrier

_TURN_S = 0.1
_PHASE_S = 25.0
# Enough for a leader outside the majority to step down, and for a few failed elections.
_PAUSE_MAX_S = TIMING.leader_fallback + 4 * TIMING.election_max


def run_with_broken_links(seed: int) -> float:
    """Runs one seed, and returns the longest time without a commit, in seconds."""
    dice = random.Random(seed)
    storages = {node: f"storage {node}" for node in range(1, dice.choice((3, 5)) + 1)}
    sizes = Sizes(journal_bytes=32_768, entries_kept=40)
    machines: dict[int, Machine] = {}
    for node in storages:
        machines[node] = HardenedMachine(MemberIdentity("cluster", node, storages), dice, sizes)
    world = _BrokenLinks(seed, machines, replace(Plan.drawn(dice), steps=1_500))
    world.run()
    world.check_leader_stays()
    return world.longest_pause_s


@dataclass(frozen=True, slots=True)
class _Outage:
    """Drops frames for ``down_s``, passes them for ``up_s``, and repeats."""

    down_s: float
    up_s: float

    def is_down(self, now: float) -> bool:
        return now % (self.down_s + self.up_s) < self.down_s


class _BrokenLinks(SimulatedRaft):
    def __init__(self, seed: int, machines: dict[int, Machine], plan: Plan) -> None:
        super().__init__(seed, machines, plan)
        self.longest_pause_s = 0.0
        self._outages: dict[tuple[int, int], _Outage] = {}
        self._committed_at = 0.0
        self._probe_count = 0

    def send(self, sender: int, peer: int, frame: bytes) -> None:
        outage = self._outages.get((sender, peer))
        if outage is None or not outage.is_down(self.clock.now):
            super().send(sender, peer, frame)

    def check_leader_stays(self) -> None:
        (before,) = (status for status in self._statuses() if status.is_leader)
        others = [node for node in self._nodes if node != before.node]
        followers = self.dice.sample(others, len(others) // 2)
        self._break_links_except({before.node, node} for node in followers)
        self._require_progress(followers)
        self._outages.clear()
        self._converge()
        if (term := self._statuses()[0].term) != before.term:
            raise Violation(f"the leader was unseated: term {before.term} became {term}")

    def _heal(self) -> None:
        super()._heal()
        majority = self.dice.sample(self._nodes, len(self._nodes) // 2 + 1)
        self._break_links_except(map(set, combinations(majority, 2)))
        self._require_progress(majority)
        self._outages.clear()

    def _break_links_except(self, healthy: Iterable[set[int]]) -> None:
        spared = list(healthy)
        for x, y in self._pairs:
            if {x, y} not in spared:
                up_s = self.dice.choice((0.0, self.dice.uniform(0.2, 4)))
                outage = _Outage(self.dice.uniform(0.2, 6), up_s)
                directions = self.dice.sample([(x, y), (y, x)], self.dice.randint(0, 2))
                self._outages.update(dict.fromkeys(directions, outage))

    def _require_progress(self, nodes: list[int]) -> None:
        self._committed_at = self.clock.now
        for turn in range(round(_PHASE_S / _TURN_S)):
            if turn % 5 == 0:
                for node in nodes:
                    self._probe_count += 1
                    self.members[node].submit(Barrier(8, self._probe_count), self._on_probe)
            self._turn(_TURN_S)
            self.longest_pause_s = max(self.longest_pause_s, self.clock.now - self._committed_at)
            if self.longest_pause_s > _PAUSE_MAX_S:
                raise Violation(f"{nodes} commit nothing with {self._outages}: {self._statuses()}")

    def _on_probe(self, applied: Applied | None) -> None:
        if applied is not None:
            self._committed_at = self.clock.now
