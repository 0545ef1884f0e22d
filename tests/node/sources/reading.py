"""A node's source readers on virtual time, with an engine that applies proposals immediately."""

import asyncio
import random
from collections.abc import Callable, Coroutine
from typing import Any

from msgspec.structs import replace
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import output
from tests.node.sources.memory_source import MemoryBroker, Topic
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.environment.ports import SimClock, SimEntropy
from tests.simulation.harness.services.registered_service import make_catalogue

from perdure.core.errors import Overloaded, PerdureError
from perdure.engine.commands.actions import Outcome
from perdure.engine.commands.commands import AdoptRules, Ingest
from perdure.engine.tables.invocations import Invoked
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.engine.tables.sources import SourcePartition, source_partition_key
from perdure.node.ruleset.register import Ruleset
from perdure.node.sources import edits
from perdure.node.sources.consumer_ports import ReadingPorts
from perdure.node.sources.readers import (
    SourceLeaderTask,
    SourceReaders,
)
from perdure.proto import service_pb2 as pb

ID = "sub_1"


class Reading:
    """A node with one partition, and a broker with one topic."""

    def __init__(self, loop: SimLoop) -> None:
        self.clock = SimClock(loop)
        self.harness = EngineHarness()
        (self.partition,) = self.harness.partitions
        self.broker = MemoryBroker()
        self.broker.topics["orders"] = Topic(2)
        self.catalogue = make_catalogue()
        self.ruleset = Ruleset()
        self.refusals = 0
        self.losses = 0
        self.backed_up_lsn: int | None = None  # None without continuous backup
        self.proposed: list[Ingest] = []
        entropy = SimEntropy(random.Random(1))
        self.readers = SourceReaders(
            1, self.clock, entropy, lambda: self.catalogue, self.broker.open_source
        )
        self.ports = ReadingPorts(
            self.partition.store,
            self.propose,
            lambda: self.catalogue,
            self.clock,
            entropy,
            self.readers.counters,
            lambda lsn: self.backed_up_lsn is not None and lsn > self.backed_up_lsn,
            self.change_rules,
        )
        self.term = SourceLeaderTask(self.readers, self.ports)
        self.change(
            lambda ruleset: edits.add_connection(ruleset, "kafka/main", Connection(properties={}))
        )

    def subscribe(self, sink: str = "service://Counter/add", **options: str) -> None:
        names = {name.replace("_", "."): value for name, value in options.items()}
        row = Subscription(
            source="kafka://main/orders",
            sink=sink,
            options=names,
            created=0,
            version=0,
            created_at_ms=0,
        )
        self.change(lambda ruleset: edits.add_subscription(ruleset, ID, row))

    def change(self, edit: Callable[[Ruleset], Ruleset]) -> None:
        """Changes the rules, as the store does, and has the partition adopt it."""
        known = self.ruleset.rows
        self.ruleset = replace(edit(self.ruleset), version=self.ruleset.version + 1)
        rows = self.ruleset.rows
        put = tuple((key, row) for key, row in rows.items() if known.get(key) != row)
        removed = tuple(key for key in known if key not in rows)
        self.harness.propose(AdoptRules(self.ruleset.version, put, removed), self.partition)
        self.act()

    async def change_rules(self, edit: Callable[[Ruleset], Ruleset]) -> Ruleset:
        self.change(edit)
        return self.ruleset

    def propose(
        self,
        command: Ingest,
        on_applied: Callable[[Outcome], None],
        on_lost: Callable[[PerdureError], None],
    ) -> None:
        if self.refusals:
            self.refusals -= 1
            raise Overloaded("simulated")
        if self.losses:
            self.losses -= 1
            on_lost(Overloaded("simulated"))
            return
        self.proposed.append(command)
        on_applied(self.harness.propose(command, self.partition))
        self.act()

    def act(self) -> None:
        for action in self.harness.take_actions():
            self.term.act(action)

    def part(self, part: int = 0) -> SourcePartition:
        row = self.partition.store.sources.get(source_partition_key(ID, str(part)))
        assert row is not None
        return row

    def calls(self) -> list[str]:
        """Returns the keys of all invocations, in the order of their acceptance."""
        store = self.partition.store
        found: list[tuple[int, int, str]] = []
        for id, row in store.invocations.scan(b"", 10_000):
            entry = store.journal.get(id, index_suffix(0))
            assert entry is not None
            headers = pb.InputCommandMessage.FromString(entry.payload).headers
            offset = next(int(each.value) for each in headers if each.key == "offset")
            found.append((row.spec.accepted_lsn, offset, row.spec.target.key or ""))
        return [key for _, _, key in sorted(found)]

    def end_all(self) -> None:
        """Completes all invocations that run."""
        for id, row in self.partition.store.invocations.scan(b"", 10_000):
            if isinstance(row, Invoked):
                self.harness.end(id, output())
        self.act()

    def waits_for(self) -> set[str]:
        return {each.waits_for for each in self.readers.statistics().parts}


Main = Callable[[Reading], Coroutine[Any, Any, None]]


def play(main: Main) -> None:
    async def start(loop: SimLoop) -> None:
        reading = Reading(loop)
        reading.term.start()
        await main(reading)
        reading.term.stop()
        await asyncio.sleep(1)
        assert all(client.is_closed for client in reading.broker.clients)

    run(1, start)
