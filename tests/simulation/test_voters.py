"""Metadata registers while their voters change and machines fail.

``SIM_SEEDS`` and ``SEED`` choose the seeds. Each mutation must be noticed.
"""

from typing import Any
from unittest.mock import patch

import pytest
from tests.simulation.harness import seeds
from tests.simulation.harness.metadata.simulated_voters import Violation, run_seed

from perdure.cluster.metadata.raft.configuration import Quorum, Quorums
from perdure.cluster.metadata.raft.state_machine import Applied, RegisterMap, encode_registers
from perdure.node.bootstrap.metadata_quorum import MetadataMember


@pytest.mark.long
@pytest.mark.parametrize("seed", seeds.chosen(share=50))
def test_registers_survive_changes_of_voters(seed: int) -> None:
    with seeds.repeatable(seed):
        assert run_seed(seed).acknowledged > 0


@pytest.mark.long
def test_nodes_report_a_move_until_the_new_voters_respond() -> None:
    finish_change, switch_to = MetadataMember._finish_change, MetadataMember._switch_to
    seen: set[tuple[str, bool]] = set()

    async def switch(self: MetadataMember, quorum: Quorum) -> None:
        await switch_to(self, quorum)
        seen.add(("switched", self._registers.is_moving()))

    async def finish(self: MetadataMember, quorums: Quorums) -> None:
        await finish_change(self, quorums)
        if self.quorums.current is not None:
            seen.add(("finished", self._registers.is_moving()))

    with patch.multiple(MetadataMember, _switch_to=switch, _finish_change=finish):
        run_seed(0)
    assert {("switched", True), ("finished", False)} <= seen
    assert ("switched", False) not in seen


def _never_refuse(self: RegisterMap, command: Any) -> Applied:
    return self._execute(command)


async def _copy(self: MetadataMember, following: Quorum) -> bytes:
    return encode_registers(await self._registers.scan(""))


MUTATIONS: dict[str, tuple[type, str, object]] = {
    "a stopped quorum accepts requests": (
        RegisterMap,
        "_respond_when_stopped",
        _never_refuse,
    ),
    "the next quorum starts from a copy, without a stop": (
        MetadataMember,
        "_fetch_initial_registers",
        _copy,
    ),
}


@pytest.mark.long
@pytest.mark.parametrize("name", MUTATIONS)
def test_mutation_is_noticed(name: str) -> None:
    owner, method, substitute = MUTATIONS[name]
    with patch.object(owner, method, substitute):
        for seed in range(12):
            try:
                run_seed(seed)
            except Violation:
                return
    pytest.fail("no seed noticed")
