"""Tests that a closed segment moves only after a write quorum has its records (I-11)."""

import asyncio
import random
from types import SimpleNamespace

import pytest
from tests.cluster.flaky_registers import FlakyRegisters
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimEntropy

from perdure.cluster.control import log_mover
from perdure.cluster.control.membership import Membership
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.failure_detector import NodeState
from perdure.cluster.protocol.membership import ClusterMeta, NodeMeta
from perdure.core.errors import PartitionUnavailable
from perdure.core.task_supervisor import Supervisor

NODES = {n: NodeMeta(f"n{n}", 1, 1, f"0{n}") for n in (1, 2, 3)}
NODESET = tuple(value.member(node) for node, value in NODES.items())


@pytest.mark.parametrize(
    ("dead", "full", "copy_fails", "is_moved"),
    [
        ((), (), False, True),
        ((3,), (), False, True),
        ((3,), (2,), False, False),
        ((), (), True, False),
    ],
)
def test_nodeset_changes_only_after_a_copy_to_a_write_quorum(
    monkeypatch, dead, full, copy_fails, is_moved
) -> None:
    async def copy(sources, targets) -> int:
        if copy_fails:
            raise PartitionUnavailable("a target stopped")
        return 0

    async def work(loop: SimLoop) -> None:
        plane, supervisor = await _control_plane(dead, full), Supervisor()
        mover = log_mover.LogMover(plane, None, supervisor)
        mover.check()
        await asyncio.sleep(5)
        await mover.aclose()
        closed, _ = plane.membership.partitions[0].chain
        assert closed.nodeset == (NODESET if is_moved else NODESET[:1])
        assert supervisor.failure is None

    monkeypatch.setattr(log_mover, "SegmentCopy", lambda *_: SimpleNamespace(run=copy))
    run(0, work)


async def _control_plane(dead, full) -> SimpleNamespace:
    """Returns the view of a leader whose closed segment has one copy instead of two."""
    meta, dice = segment_chain.empty(), random.Random(0)
    for nodeset, replication in ((NODESET[:1], 1), (NODESET, 2)):
        meta = segment_chain.claim(meta, NODES[1].writer(1), "test")
        meta = segment_chain.extend(meta, meta.claim, 10, nodeset, replication)
    membership = Membership(FlakyRegisters(dice), NODES[1].peer(1), SimEntropy(dice))
    membership.cluster, membership.nodes = ClusterMeta(1, "test", "00", 1, 2, 3), NODES
    await membership.edit_partition(0, lambda _: meta)
    detector = SimpleNamespace(
        state=lambda node: NodeState.DEAD if node in dead else NodeState.ALIVE,
        report_of=lambda node: SimpleNamespace(is_disk_unfit=node in full),
    )
    leaderships = SimpleNamespace(led=lambda: [(0, meta.epoch)])
    return SimpleNamespace(
        membership=membership, detector=detector, leaderships=leaderships, transport=None
    )
