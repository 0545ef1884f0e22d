"""An engine harness with a subscription, for which the test acts as the leader."""

import msgspec
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import SERVICE

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Ingested
from perdure.engine.commands.commands import AdoptRules, Ingest, Invoke
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.sources import sample_sink
from perdure.engine.tables.invocations import Source, SourceKind
from perdure.engine.tables.ruleset import Subscription, subscription_key
from perdure.engine.tables.sources import (
    SourcePartition,
    source_partition_address,
    source_partition_key,
)

ID = "sub_1"
PART = "0"
KEY = source_partition_key(ID, PART)
SUBSCRIPTION = Subscription(
    source="kafka://main/orders",
    sink="service://S/h",
    options={},
    created=1,
    version=1,
    created_at_ms=0,
)


class Subscribed(EngineHarness):
    """An engine with a subscription. The tests are its leader."""

    def __init__(self, partition_count: int = 1) -> None:
        super().__init__(partition_count)
        self.home = self.partition_for(source_partition_address(ID, PART))
        self.subscribe(SUBSCRIPTION)

    def subscribe(self, subscription: Subscription | None) -> None:
        key = subscription_key(ID)
        for partition in self.partitions:
            version = partition.store.ruleset.version + 1
            put = ((key, subscription),) if subscription is not None else ()
            removed = (key,) if subscription is None else ()
            self.propose(AdoptRules(version, put, removed), partition)

    @property
    def part(self) -> SourcePartition | None:
        return self.home.store.sources.get(KEY)

    def id(self, number: int) -> InvocationId:
        """Returns the invocation of a record. It is in the last partition."""
        width = (1 << 64) // self.partition_count
        start = width * (self.partition_count - 1)
        return InvocationId((start + 7).to_bytes(8) + number.to_bytes(16))

    def call(self, number: int, era: int | None = None) -> Invoke:
        sink = sample_sink(ID, PART, SUBSCRIPTION.created, era) if era is not None else None
        source = Source(SourceKind.SUBSCRIPTION, target=ID)
        return Invoke(self.id(number), SERVICE, source, sink, 0, None, 0, 0, input_entry([], b""))

    def ingest(self, seen: bytes, position: bytes, *calls: Invoke, **fields: object) -> bool:
        command = Ingest(ID, PART, 1, seen, position, calls)
        outcome = self.propose(msgspec.structs.replace(command, **fields), self.home)
        self.deliver_messages()
        assert isinstance(outcome, Ingested)
        return outcome.is_applied
