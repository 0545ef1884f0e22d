"""Shared pools in clusters with random faults: limits hold, and no place is lost.

The service counts the handlers that run, on whichever node's behalf. The tables are checked, too.
"""

import asyncio
import json
import random

import pytest
from msgspec.structs import replace
from tests.simulation.harness.cluster.cluster_clients import ClusterClients
from tests.simulation.harness.cluster.cluster_faults import PLAIN
from tests.simulation.harness.cluster.cluster_machine import ClusterLife
from tests.simulation.harness.cluster.fixed_rules import REQUESTS, FixedRules
from tests.simulation.harness.cluster.simulated_cluster import THREE, SimulatedCluster
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node.simulated_node import Request, Violation
from tests.simulation.harness.seeds import batches, chosen, repeatable

from perdure.core.ids import InvocationId, make_invocation_id
from perdure.engine.commands.actions import Action
from perdure.engine.commands.commands import Command
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.tables.invocations import FlowControl, Invoked
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.pools import is_pool, is_shared
from perdure.engine.tables.ruleset import Membership, Rule
from perdure.node.registry.catalogue import Catalogue
from perdure.node.registry.pool_members import pools_in_effect
from perdure.node.ruleset.register import Ruleset

LIMITS = {"@ai": 3, "@ai/a": 1, "@all": 4, "@calls": 2}
# Pools in which nothing but the outermost limit counts, and how many run there at the same time.
PLACES = {"@ai/c": 3, "@all": 4, "@calls": 2}
ROUNDS = 20


class SharedRules(FixedRules):
    """The rules of the cluster, on each node. Workers that a handler calls are in ``@calls``."""

    def __init__(self) -> None:
        self.ruleset = Ruleset(
            version=1,
            rules={pattern: Rule(limit) for pattern, limit in LIMITS.items()},
            memberships={"calls": Membership(handlers="Worker/*", pool="@calls")},
        )

    def change_order(self) -> None:
        """Has invocations enter ``@all`` first."""
        rules = {**self.ruleset.rules, "@all": Rule(LIMITS["@all"], rank=1)}
        self.ruleset = replace(self.ruleset, version=2, rules=rules)


class SharingCluster(SimulatedCluster):
    """A cluster whose clients call workers that share pools, from all partitions."""

    def __init__(self, loop: SimLoop, seed: int) -> None:
        super().__init__(loop, seed, THREE, PLAIN)
        dice = random.Random(f"pools {seed}")
        while len(self.work.requests) < REQUESTS:
            self.work.requests.append(self.work._draw_request())
        for request in self.work.requests:
            pools = dice.choice((("@ai/a",), ("@ai/b",), ("@ai/a", "@all"), ("@all",)))
            request.command = replace(request.command, flow=FlowControl("", pools=pools))
        self.rule_source = SharedRules()
        loop.call_later(dice.uniform(0.5, 8.0), self._change_order)
        self._usage: dict[int, tuple[int, dict[bytes, int]]] = {}
        self.running = self.work.ledger.running
        self.work.ledger.shared_pools = self._pools_of

    def _change_order(self) -> None:
        self.rule_source.change_order()
        for life in self.lives():
            for local in life.host.partitions:
                self.loop.call_soon(local.leader.rule_adoption.update, context=life.context.copy())

    def _pools_of(self, id: InvocationId, handler: str) -> tuple[str, ...]:
        """Returns the pools that an invocation must be in."""
        for request in self.work.requests:
            if request.command.id == id and request.command.flow is not None:
                return request.command.flow.pools
        return ("@calls",) if handler == "Worker/go" else ()

    def make_catalogue(self) -> Catalogue:
        known = super().make_catalogue()
        catalogue = Catalogue(known.registry, known.defaults)
        catalogue.shared_pools = pools_in_effect(known.registry, self.rule_source.ruleset)
        return catalogue

    def on_opened(self, life: ClusterLife) -> None:
        for local in life.host.partitions:
            local.leader.observe = self._observe
            local.leader.rule_source = self.rule_source
            local.leader.rule_adoption.update()

    def _observe(
        self,
        store: PartitionStore,
        command: Command,
        actions: list[Action],
        is_leading: bool,
        awaited: object,
    ) -> None:
        """Checks each record on each replica: no full pool has got another invocation."""
        pools = store.pools.scan(b"", 1000)
        usage = {key: row.usage for key, row in pools if is_shared(key) and is_pool(key)}
        lsn, known = self._usage.get(id(store), (0, {}))
        self._usage[id(store)] = store.applied_lsn, usage
        if lsn + 1 == store.applied_lsn and store.ruleset.rules:
            for pool, count in usage.items():
                limit = LIMITS.get(pool.decode())
                if limit is None:
                    continue
                assert count <= max(limit, known.get(pool, 0)), (pool, count)
                if is_leading and count <= limit:
                    # The rules come with the apply version. The service doesn't count before that.
                    self.running.limits.setdefault(pool.decode(), limit)
        for key, row in store.invocations.scan(b"", 1000):
            if isinstance(row, Invoked) and row.spec.flow is not None:
                ticket = store.pool_tickets.get(key)
                assert ticket is not None and ticket.granted == len(row.spec.flow.pools)

    async def _fill_pools(self) -> None:
        """Calls workers until all places of the pools are taken at the same time."""
        self.running.most.clear()
        clients = ClusterClients(
            self.dice, self.work, self.happened, self.node_clients, 0.0, self.monitor
        )
        for _ in range(ROUNDS):
            missing = {p: n for p, n in PLACES.items() if self.running.most[p] < n}
            if not missing:
                return
            requests = [
                self._make_call(pool) for pool, count in missing.items() for _ in range(count)
            ]
            self.work.requests += requests
            await asyncio.gather(*map(clients.request_until_done, requests))
        raise Violation(f"places were lost: only {self.running.most} ran at the same time")

    def _make_call(self, pool: str) -> Request:
        """Returns a request for a worker that is busy for a while."""
        id = make_invocation_id(self.dice.getrandbits(64), self.dice.getrandbits(128))
        body = json.dumps([["run"]] * 20).encode()
        known = next(each for each in self.work.requests if each.command.target.key is None)
        flow = FlowControl("", pools=(pool,))
        return Request(replace(known.command, id=id, input=input_entry([], body), flow=flow))

    async def _check_tables(self) -> None:
        """Checks that all places were given back."""
        await self._fill_pools()
        await self.until(self._is_done, "everything is done everywhere")
        await super()._check_tables()
        for life in self.lives():
            for local in life.host.partitions:
                store = local.processor.store
                for table in (store.pools, store.pool_turns, store.pool_members):
                    assert not table.scan(b"", 10)
                assert not store.pool_tickets.scan(b"", 10)
        assert self.running.limits == LIMITS


@pytest.mark.slow
@pytest.mark.parametrize("seeds", batches(chosen(share=8), 5), ids=str)
def test_shared_pools_hold_with_random_faults(seeds: range) -> None:
    for seed in seeds:
        with repeatable(seed):
            run(seed, lambda loop, seed=seed: SharingCluster(loop, seed).run())
