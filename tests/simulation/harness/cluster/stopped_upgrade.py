"""Simulates an upgrade from a release before the previous one, for which all nodes must stop.

A cluster works at a random old apply version, under faults. Its nodes are then killed in the middle
of their work, so that their tables lag behind their logs, and behind each other. They return one by
one on this release, under further faults, and a minority may stay down for minutes.

In addition to the usual checks, no partition may be led at an old version, and no comparison may
find that the tables differ: its repair would hide the difference from the final check.
"""

import asyncio
import random
from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from unittest.mock import patch

import msgspec
from msgspec.structs import replace
from tests.engine.command_versions import needed_version
from tests.simulation.harness.cluster.cluster_fault_injection import FaultInjection
from tests.simulation.harness.cluster.cluster_faults import PLAIN
from tests.simulation.harness.cluster.cluster_machine import ClusterLife, Machine
from tests.simulation.harness.cluster.cluster_upgrade import add_workflows
from tests.simulation.harness.cluster.fixed_rules import FixedRules
from tests.simulation.harness.cluster.old_release import old_leaders
from tests.simulation.harness.cluster.simulated_cluster import (
    FIVE,
    SPREAD,
    THREE,
    Shape,
    SimulatedCluster,
)
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.node.simulated_node import PARTITIONS, Violation

from perdure.cluster.log.partition_register import partition_key
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import NodeMeta, NodeRole, node_key
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.cluster.protocol.table_digests import TablesComparison
from perdure.core.errors import MetadataUnavailable
from perdure.core.hashing import key_partition_key
from perdure.core.ids import PartitionId, make_invocation_id
from perdure.core.releases import PREVIOUS_RELEASE
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.actions import Action
from perdure.engine.commands.apply_version import APPLY_VERSION, LIVE_VERSION_MIN
from perdure.engine.commands.commands import Command, Invoke, RaiseApplyVersion
from perdure.engine.state_machine import _raise_apply_version
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.bootstrap.older_nodes import check_older_nodes, lock_out_older_nodes
from perdure.node.partition.leader import Leader
from perdure.node.runtime.partition_factory import PartitionFactory
from perdure.node.upkeep.table_comparison import TableComparer

# Some of these nodes have no tables, so they lose their roles while they are old and down.
_SPARSE = Shape(nodes=5, replication=3, replicas=1)
_SHAPES = (THREE, FIVE, THREE, SPREAD, THREE, _SPARSE, THREE)
_KINDS = (*PLAIN, "slow", "blackout")
_FAULTS_EACH = 2  # on each release
_REQUESTS = 12
_SETTLED_SHARE = 0.85  # The other clusters may be killed while they are still forming.
_KILL_GAPS = (0.0, 0.003, 0.01, 0.03, 0.2)
_RETURN_GAPS = (0.0, 0.05, 1.0, 6.0)
_ABSENCES = (*(3.0,) * 6, *(15.0,) * 3, 150.0)

Sabotage = Callable[[], AbstractContextManager[object]]


class StoppedCluster(SimulatedCluster):
    """A cluster of one seed that is killed at ``old_version``, and restarted on this release.

    ``sabotage`` breaks a rule of this release, from the moment that all old nodes are down.
    """

    def __init__(self, loop: SimLoop, seed: int, sabotage: Sabotage = nullcontext) -> None:
        shape = _SHAPES[seed % len(_SHAPES)]
        super().__init__(loop, seed, shape, _KINDS, 2 * _FAULTS_EACH)
        self._luck = random.Random(f"stopped upgrade {seed}")
        self.old_version = self._luck.randrange(1, LIVE_VERSION_MIN)
        for machine in self.machines:
            machine.apply_version = self.old_version
        while len(self.work.requests) < _REQUESTS:
            self.work.requests.append(self.work._draw_request())
        add_workflows(self.work, self._luck)
        for request in self.work.requests:
            request.command = self._add_options(request.command)
        self._patches = ExitStack()
        self._sabotage = sabotage

    async def run(self) -> None:
        with self._patches, patch.object(TableComparer, "_log_once", self._on_difference):
            self._patches.enter_context(old_leaders())
            await super().run()

    async def start(self) -> None:
        await super().start()
        if self._luck.random() < _SETTLED_SHARE:
            await self.until(self._is_settled, "all replicas are placed, at the old version")

    def on_opened(self, life: ClusterLife) -> None:
        for local in life.host.partitions:
            local.leader.rule_source = FixedRules()
            local.leader.rule_adoption.update()

    async def disturb(self) -> None:
        await FaultInjection(self).run(self.plan[:_FAULTS_EACH])
        await self._kill_all()
        self._patches.close()
        self._patches.enter_context(self._watching_versions())
        self._patches.enter_context(self._sabotage())
        for machine in self.machines:
            await machine.lock.acquire()  # No fault may start it before its turn.
        async with asyncio.TaskGroup() as group:
            group.create_task(FaultInjection(self).run(self.plan[_FAULTS_EACH:]))
            await self._return_all()

    async def _heal(self) -> None:
        await super()._heal()
        await self.until(self._is_upgraded, "all replicas are upgraded, and all nodes have roles")

    def _add_options(self, call: Invoke) -> Invoke:
        """Returns the call, perhaps with options that the old version supports."""
        if call.target.service != "Worker":
            return call
        scoped_id = make_invocation_id(key_partition_key("acme"), int.from_bytes(call.id[8:]))
        for options in (
            {"id": scoped_id, "flow": FlowControl("acme", self._luck.choice(("", "a", "b")))},
            {"labels": (("customer", self._luck.choice("ab")),)},
        ):
            changed = replace(call, **options)
            if self._luck.random() < 0.4 and needed_version(changed) <= self.old_version:
                call = changed
        return call

    # --- The upgrade ----------------------------------------------------------------------------

    async def _kill_all(self) -> None:
        """Kills the nodes in a random order, while calls arrive and some replicas flush."""
        await self.until(self._has_leaders, "the old release leads every partition")
        for machine in self._luck.sample(self.machines, len(self.machines)):
            for _ in range(self._luck.randint(1, 2)):
                self.hurry()
            for life in self.lives():
                processor = self._luck.choice(life.host.partitions).processor
                life.context.copy().run(processor.flush, lambda: None)
            await asyncio.sleep(self._luck.choice(_KILL_GAPS))
            await machine.end(self._luck.choice(("kill", "power")))
        for replicas in zip(*(machine.tables for machine in self.machines), strict=True):
            contents = [tables.committed for tables in replicas if tables.committed]
            self.happened["tables at different positions"] += any(
                content != contents[0] for content in contents
            )

    async def _return_all(self) -> None:
        order = self._luck.sample(self.machines, len(self.machines))
        first_late = len(order) - self._luck.randint(0, len(order) // 2)
        for number, machine in enumerate(order):
            if number == first_late:
                await self._work_without(order[number:])
            await asyncio.sleep(self._luck.choice(_RETURN_GAPS))
            await self._upgrade(machine)

    async def _work_without(self, absent: list[Machine]) -> None:
        """Requires the majority to finish all work, unless the absent nodes have vital copies."""
        present = {
            node
            for node, value in self._nodes().items()
            if all(value.name != machine.name for machine in absent)
        }
        if all(self._can_recover(partition, present) for partition in range(PARTITIONS)):
            await self.until(self._is_answered, "all is answered while old nodes are down")
            self.happened["finished without old nodes"] += 1
        await asyncio.sleep(self._luck.choice(_ABSENCES))

    async def _upgrade(self, machine: Machine) -> None:
        """Starts a machine on this release, after the checks that a starting node makes."""

        async def is_running(_: NodeId, value: NodeMeta) -> bool:
            return any(life.machine.name == value.name for life in self.lives())

        while True:
            try:
                await check_older_nodes(self.registers, is_running)
                await lock_out_older_nodes(self.registers)
                break
            except MetadataUnavailable:
                await asyncio.sleep(0.3)
        value = next(each for each in self._nodes().values() if each.name == machine.name)
        self.happened["returned without roles"] += value.roles != tuple(NodeRole)
        machine.apply_version = APPLY_VERSION
        await machine.start()
        machine.lock.release()

    # --- Checks ---------------------------------------------------------------------------------

    def _watching_versions(self) -> AbstractContextManager[object]:
        """Checks the version after each record, including the one that begins a term."""
        act = Leader.act

        def act_and_check(leader: Leader, actions: list[Action], command: Command) -> None:
            act(leader, actions, command)
            version = leader._processor.store.apply_version
            if version < LIVE_VERSION_MIN:
                self.happened["old records replayed"] += 1
                if leader.is_leading:
                    self.monitor.found.append(Violation(f"a node leads at version {version}"))

        return patch.object(Leader, "act", act_and_check)

    def _on_difference(self, partition: int, comparison: TablesComparison) -> None:
        difference = f"replicas of partition {partition} differ: {comparison}"
        self.monitor.found.append(Violation(difference))

    def _is_settled(self) -> bool:
        placed = {len(self._meta(partition).replicas.current) for partition in range(PARTITIONS)}
        return placed == {self.shape.replicas} and self._versions() == {self.old_version}

    def _can_recover(self, partition: int, present: set[NodeId]) -> bool:
        meta = self._meta(partition)
        rules = [segment.rule for segment in meta.chain]
        has_log = all(r.is_write_quorum(present) and r.is_seal_quorum(present) for r in rules)
        return has_log and not present.isdisjoint(meta.replicas.current)

    def _is_answered(self) -> bool:
        return all(request.result is not None for request in self.work.requests)

    def _is_upgraded(self) -> bool:
        roles = {value.roles for value in self._nodes().values()}
        return self._versions() == {APPLY_VERSION} and roles == {tuple(NodeRole)}

    def _versions(self) -> set[int]:
        return {
            life.host.partitions[partition].processor.store.apply_version
            for partition in range(PARTITIONS)
            for life in self._holders(partition)
        }

    def _meta(self, partition: int) -> PartitionMeta:
        value = self.registers.values[partition_key(partition)].value
        return msgspec.msgpack.decode(value, type=PartitionMeta)

    def _nodes(self) -> dict[NodeId, NodeMeta]:
        nodes = map(NodeId, range(1, len(self.machines) + 1))
        return {
            node: msgspec.msgpack.decode(self.registers.values[node_key(node)].value, type=NodeMeta)
            for node in nodes
        }


@contextmanager
def tables_raised_at_open() -> Generator[None]:
    """Raises old tables as they are opened, so that the rest of the log replays under new rules."""
    open_store = PartitionFactory.open_store

    def open_and_raise(factory: PartitionFactory, partition: PartitionId) -> PartitionStore:
        store = open_store(factory, partition)
        lsn, now_ms = store.applied_lsn, store.time_ms
        context = ApplyContext(store, partition, PARTITIONS, lsn, now_ms, now_ms)
        _raise_apply_version(context, RaiseApplyVersion(LIVE_VERSION_MIN, PREVIOUS_RELEASE))
        return store

    with patch.object(PartitionFactory, "open_store", open_and_raise):
        yield
