"""Simulates a cluster that loses more disks than its logs tolerate, and the recovery by
operators."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Coroutine
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import msgspec
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine
from tests.simulation.harness.cluster.simulated_cluster import HEAL_SECONDS, Shape, SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.node.simulated_node import KEYS, PARTITIONS
from tests.simulation.harness.services.service import Program

from perdure.admin.maintenance.unsafe_close import UnsafeCloser
from perdure.admin.problems.cluster_status import ClusterStatus, clustered_status
from perdure.admin.problems.problem_types import Problem
from perdure.admin.problems.problems import detect_problems
from perdure.cluster.log.partition_register import partition_key
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_messages import ReadSegment, Records, Releases, Stores
from perdure.cluster.protocol.log_types import NodeId, SegmentKey
from perdure.cluster.protocol.membership import mark_lost
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.cluster.protocol.unsafe_close import UnsafeCloseAssessment
from perdure.cluster.transport.interface import Respond
from perdure.core.errors import PerdureError
from perdure.core.hashing import key_partition_key
from perdure.core.ids import make_invocation_id, partition_of
from perdure.engine.commands.actions import Accepted, Outcome
from perdure.engine.commands.commands import Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import HandlerKind, Source, SourceKind, Target

T = TypeVar("T")

WIDE = Shape(nodes=5, replication=2, replicas=5)
KEY = KEYS[0]
PARTITION = partition_of(key_partition_key(KEY), PARTITIONS)


class OperatedCluster(SimulatedCluster):
    """A cluster with the actions that scripted tests of data loss need."""

    async def eventually(self, condition: Callable[[], object]) -> None:
        """Like ``until``, but accepts broken partitions."""
        deadline = self.loop.time() + HEAL_SECONDS
        while not condition():
            assert self.loop.time() < deadline, self._describe()
            await asyncio.sleep(0.1)

    def meta(self, partition: int = PARTITION) -> PartitionMeta:
        value = self.registers.values[partition_key(partition)].value
        return msgspec.msgpack.decode(value, type=PartitionMeta)

    def is_led(self) -> bool:
        return self._has_leaders()

    def is_wide(self) -> bool:
        """True if every log is on three nodes, and every node has all tables."""
        metas = [self.meta(partition) for partition in range(PARTITIONS)]
        return all(
            (opened := segment_chain.open_segment(meta)) is not None
            and len(opened.nodeset) == 3
            and len(meta.replicas.current) == 5
            for meta in metas
        )

    def machine(self, node: NodeId) -> Machine:
        lives = ((machine, machine.life) for machine in self.machines)
        return next(m for m, life in lives if life and life.host.identity.node_id == node)

    async def add(self, life: ClusterLife, number: int) -> Outcome | PerdureError:
        """Adds to a counter through a node. Returns when the invocation is accepted or rejected."""
        target = Target("Counter", "add", KEY, HandlerKind.EXCLUSIVE)
        return await self.propose(life, key_partition_key(KEY), number, target, [])

    async def propose(
        self, life: ClusterLife, key: int, number: int, target: Target, program: Program
    ) -> Outcome | PerdureError:
        """Starts an invocation through a node, with an id made of partition key and number."""
        command = Invoke(
            id=make_invocation_id(key, number),
            target=target,
            source=Source(SourceKind.INGRESS),
            sink=None,
            execute_at_ms=0,
            idempotency_key=None,
            completion_retention_ms=10_000_000,
            journal_retention_ms=0,
            input=input_entry([], json.dumps(program).encode()),
        )
        output: asyncio.Future[Outcome | PerdureError] = self.loop.create_future()

        def on_reply(outcome: Outcome | PerdureError) -> None:
            if not output.done():  # the caller may have timed out
                output.set_result(outcome)

        def propose() -> None:
            try:
                life.host.gateway.propose(command, key, on_reply, on_reply)
            except PerdureError as failure:
                on_reply(failure)

        self.loop.call_soon(propose, context=life.context.copy())
        return await output

    async def add_until_accepted(self, number: int) -> None:
        """Repeats ``add`` until it is accepted."""
        for _ in range(1_000):
            if isinstance(await self.add(self.lives()[0], number), Accepted):
                return
            await asyncio.sleep(0.3)
        raise AssertionError(f"{number} is never accepted: {self._describe()}")

    async def recover_without(self, lost: list[NodeId]) -> None:
        """Recovers the cluster as operators do when these nodes are lost for good."""
        left = self.lives()[0]
        await self.eventually(
            lambda: all(left.host.plane.detector.state(node).is_gone for node in lost)
        )
        for node in lost:
            await self.run_inside(left, left.host.plane.membership.edit_node(node, mark_lost))
        for partition in range(PARTITIONS):
            found = await examine(self, left, partition)
            if found.refusal is None:
                await allow(self, left, partition, found)
        await self.eventually(self.is_led)

    def hide(self, partition: int, lost: list[NodeId]) -> None:
        """Keeps new records of the partition, and its tables, on these nodes only.

        Messages to other partitions are still sent. If the nodes are lost, the records are lost
        with them.
        """
        opened = segment_chain.open_segment(self.meta(partition))
        assert opened is not None and opened.writer.node in lost
        hidden = _Hidden(partition, opened.index)
        for member in opened.nodeset:
            life = self.machine(member.node).life
            assert life is not None
            handlers = life.fabric._handlers
            if member.node in lost:
                read = handlers.streams[ReadSegment]
                handlers.streams[ReadSegment] = partial(hidden.read, read)
                continue
            for kind, replace in ((Stores, hidden.store), (Releases, hidden.release)):
                handlers.messages[kind] = partial(replace, handlers.messages[kind])

    async def run_inside(self, life: ClusterLife, work: Coroutine[Any, Any, T]) -> T:
        """Runs a coroutine as part of this process."""
        return await self.loop.create_task(work, context=life.context.copy())


class SimulatedDataLoss(OperatedCluster):
    """A cluster with reliable registers and logs that may lose their last records."""

    def __init__(self, loop: SimLoop, seed: int, shape: Shape = WIDE, faults: int = 0) -> None:
        super().__init__(loop, seed, shape, faults=faults)
        self.is_flaky = False


@dataclass(frozen=True)
class _Hidden:
    """Filters the requests that reach log servers."""

    partition: int
    segment: int

    def store(self, handler: Any, peer: Peer, message: Stores, respond: Respond) -> None:
        items = [item for item in message.items if not self._is((item.partition, item.segment))]
        if items:
            handler(peer, Stores(tuple(items)), respond)

    def release(self, handler: Any, peer: Peer, message: Releases, respond: Respond) -> None:
        items = tuple(item for item in message.items if not self._is(item.ref.key))
        handler(peer, Releases(items), respond)

    async def read(self, handler: Any, peer: Peer, request: ReadSegment) -> AsyncIterator[Records]:
        if self._is((request.partition, request.segment)):
            await asyncio.Event().wait()
        async for records in handler(peer, request):
            yield records

    def _is(self, segment: SegmentKey) -> bool:
        return segment == (self.partition, self.segment)


def status_of(life: ClusterLife) -> ClusterStatus:
    return clustered_status(life.host.plane, {}, life.host.blocked_takeovers())


def problems_with(life: ClusterLife, words: str) -> list[Problem]:
    return [problem for problem in detect_problems(status_of(life)) if words in problem.what]


async def examine(
    world: SimulatedDataLoss, life: ClusterLife, partition: int
) -> UnsafeCloseAssessment:
    part = status_of(life).partitions[partition]
    tables = {item.node: item.applied_lsn for item in part.replicas if item.role != "gone"}
    closer = UnsafeCloser(life.host.log_server, life.fabric, life.clock)
    nodes = life.host.plane.membership.nodes
    return await world.run_inside(
        life, closer.examine(partition, world.meta(partition), nodes, tables)
    )


async def allow(
    world: SimulatedDataLoss, life: ClusterLife, partition: int, found: UnsafeCloseAssessment
) -> None:
    closer = UnsafeCloser(life.host.log_server, life.fabric, life.clock)
    await world.run_inside(
        life, closer.allow(life.host.plane.membership, partition, found, "root@sim")
    )
