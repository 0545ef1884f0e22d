"""Starts and stops reading sources as subscriptions and partition leaders change.

A node has one client per subscription, and the node's partitions share that client. The client is
replaced whenever the subscription or its connection settings change.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import PerdureError
from perdure.core.ids import partition_of
from perdure.core.limits import SOURCE_RETRY_MS_INITIAL, SOURCE_RETRY_MS_MAX
from perdure.core.retry import Backoff
from perdure.core.structured_logging import logger
from perdure.core.task_set import TaskSet, cancel_and_wait
from perdure.core.timer import Timer
from perdure.engine.commands.actions import (
    Action,
    Outcome,
    SourcePartitionChanged,
    SubscriptionsChanged,
)
from perdure.engine.commands.commands import Ingest
from perdure.engine.tables.ruleset import ALL_HANDLERS, Connection, Subscription
from perdure.engine.tables.sources import (
    parent_part,
    partition_key_of_source,
    split_source_partition_key,
)
from perdure.node.partition.leader import Leader
from perdure.node.partition.leader_tasks import LeaderTask
from perdure.node.partition.processor import Processor
from perdure.node.registry.catalogue import Catalogue
from perdure.node.sources.consumer_ports import ChangeRules, ReadingPorts
from perdure.node.sources.interface import OpenSource, SourceClient, SourceUnavailable
from perdure.node.sources.restored_secrets import with_secrets
from perdure.node.sources.settings import split_source
from perdure.node.sources.statistics import (
    SourceCounters,
    SourcePartitionStatistics,
    SourceStatistics,
)

if TYPE_CHECKING:  # imported on first use, because most nodes have no subscriptions
    from perdure.node.sources.partition_consumer import PartitionConsumer

log = logger("sources")

# How often to check for new source partitions.
SOURCE_PARTITIONS_REFRESH_MS = 30_000
# A node that has nothing to read for a subscription disconnects, and checks again this often.
SOURCE_IDLE_MS = 300_000
# How long a new reader waits for earlier readers of its source to acknowledge their last records.
SOURCE_HANDOVER_MS = 10_000


class SubscriptionTarget(msgspec.Struct, frozen=True):
    """An active subscription, and the settings for connecting to its source."""

    subscription: Subscription
    connection: Connection


class SourceReaders:
    """Supervises all subscription readers on this node."""

    def __init__(
        self,
        partition_count: int,
        clock: Clock,
        entropy: Entropy,
        catalogue: Callable[[], Catalogue],
        open_source: OpenSource,
        change_rules: ChangeRules | None = None,
        signing_key: Callable[[], bytes] = bytes,
    ) -> None:
        self.partition_count = partition_count
        self.counters = SourceCounters()
        self.open_source = open_source
        self.signing_key = signing_key
        self._change_rules = change_rules
        self._clock = clock
        self._entropy = entropy
        self._catalogue = catalogue
        self._terms: dict[int, SourceLeaderTask] = {}  # by partition
        self._readers: dict[str, SubscriptionReader] = {}  # by id
        self._stopping: dict[asyncio.Task[None], str] = {}  # the source of each stopping reader
        self._update_timer = Timer()

    def make(self, processor: Processor, leader: Leader) -> LeaderTask:
        """Creates the task that reads a partition's sources during one leadership term."""
        ports = ReadingPorts(
            processor.store,
            partial(_propose, leader),
            self._catalogue,
            self._clock,
            self._entropy,
            self.counters,
            partial(_is_awaiting_backup, processor),
            self._change_rules,
        )
        return SourceLeaderTask(self, ports)

    def begin(self, partition: int, term: "SourceLeaderTask") -> None:
        """Starts reading the sources assigned to ``partition``, which this node now leads."""
        self._terms[partition] = term
        self.update_soon()

    def end(self, partition: int) -> None:
        """Stops reading sources for ``partition``, which this node no longer leads."""
        if self._terms.pop(partition, None) is not None:
            for reader in self._readers.values():
                reader.end(partition)
            self.update_soon()

    def update_soon(self) -> None:
        """Schedules an update that starts and stops readers to match the active subscriptions.

        Does nothing if an update is already scheduled.
        """
        if not self._update_timer.is_pending:
            self._update_timer.start_soon(self._update_now)

    def notify_capacity(self, key: bytes) -> None:
        """Tells a consumer that it may have capacity for more records.

        Called when invocations complete. ``key`` identifies the subscription and source partition.
        """
        subscription, source_partition = split_source_partition_key(key)
        if (reader := self._readers.get(subscription)) is not None:
            reader.notify_capacity(parent_part(source_partition))

    def on_catalogue_change(self) -> None:
        """Wakes all consumers after the registered services change.

        A consumer may have been waiting for its handler to be registered.
        """
        for reader in self._readers.values():
            reader.notify_capacity(None)

    async def wait_for_handover(self, source: str) -> None:
        """Waits for the stopping readers of a source, so that a new one can continue after them."""
        if tasks := [task for task, each in self._stopping.items() if each == source]:
            await asyncio.wait(tasks, timeout=SOURCE_HANDOVER_MS / 1000)

    def statistics(self) -> SourceStatistics:
        source_partitions = [
            each for reader in self._readers.values() for each in reader.statistics()
        ]
        counters = self.counters
        return SourceStatistics(
            tuple(source_partitions),
            dict(counters.records),
            dict(counters.parked),
            counters.delays.statistics(),
        )

    def _update_now(self) -> None:
        desired = self._find_wanted()
        for id, reader in list(self._readers.items()):
            if desired.get(id) != reader.wanted:
                task = reader.stop()
                self._stopping[task] = reader.wanted.subscription.source
                task.add_done_callback(self._stopping.pop)
                del self._readers[id]
        for id, spec in desired.items():
            if id not in self._readers:
                self._readers[id] = SubscriptionReader(self, id, spec)
        for reader in self._readers.values():
            reader.assign(self._terms)
            reader.notify_capacity(None)  # a predecessor may be gone

    def _find_wanted(self) -> dict[str, SubscriptionTarget]:
        """Returns the active subscriptions by ID.

        A subscription is active if its connection is configured, and it is either running or being
        removed. Each partition has its own copy of the cluster rules. The subscriptions come from
        the newest copy among the partitions that this node leads.
        """
        rules_of_partitions = [term.ports.store.ruleset for term in self._terms.values()]
        if not rules_of_partitions:
            return {}
        ruleset = max(rules_of_partitions, key=lambda each: each.version)
        desired: dict[str, SubscriptionTarget] = {}
        for id, subscription in ruleset.subscriptions.items():
            scheme, name, _ = split_source(subscription.source)
            connection = ruleset.connections.get(f"{scheme}/{name}")
            if connection is not None and (subscription.is_removed or not subscription.is_paused):
                desired[id] = SubscriptionTarget(subscription, connection)
        return desired


class SourceLeaderTask:
    """Enables reading of a partition's sources while this node is the leader.

    The task only forwards events. The node's shared ``SourceReaders`` object manages the reading.
    """

    def __init__(self, readers: SourceReaders, ports: ReadingPorts) -> None:
        self.ports = ports
        self._readers = readers
        self._partition = ports.store.opened_meta.partition

    def start(self) -> None:
        self._readers.begin(self._partition, self)

    def stop(self) -> None:
        self._readers.end(self._partition)

    def act(self, action: Action) -> None:
        """Notifies the readers when invocations complete or subscriptions change."""
        if isinstance(action, SourcePartitionChanged):
            self._readers.notify_capacity(action.key)
        elif isinstance(action, SubscriptionsChanged):
            self._readers.update_soon()


class SubscriptionReader:
    """Reads this node's share of one subscription.

    Each source partition gets its own consumer, and the consumers share one client.
    """

    def __init__(self, readers: SourceReaders, id: str, spec: SubscriptionTarget) -> None:
        self.wanted = spec
        self._readers = readers
        self._id = id
        self._client: SourceClient | None = None
        self._source_partitions: tuple[str, ...] = ()
        self._terms: dict[int, SourceLeaderTask] = {}
        self._running: dict[str, tuple[int, PartitionConsumer, asyncio.Task[None]]] = {}
        # Tasks that are shutting down. The reader waits for them before it finishes.
        self._stopping_tasks = TaskSet()
        self._has_duty = asyncio.Event()
        self._problem = ""
        self._task = asyncio.create_task(self._run(), name=f"source.{id}")

    def stop(self) -> asyncio.Task[None]:
        """Cancels all consumers and then closes the client, in the task that is returned."""
        for _, consumer, _ in self._running.values():
            consumer.prepare_handover()
        self._task.cancel()
        return self._task

    def assign(self, terms: "dict[int, SourceLeaderTask]") -> None:
        """Starts any missing consumers for the source partitions that this node should read.

        ``terms`` maps each partition that this node leads to its leader task.
        """
        self._terms = terms
        led = self._find_led()
        if led:
            self._has_duty.set()
        client = self._client
        if client is None:
            return
        for source_partition, home in led:
            term = terms[home]
            if source_partition in self._running:
                continue
            # This partition's copy of the rules may lag behind, and would ignore the batches.
            if term.ports.store.ruleset.subscriptions.get(self._id) == self.wanted.subscription:
                reading = _make_consumer(
                    self._id, self.wanted.subscription, source_partition, client, term.ports
                )
                task = asyncio.create_task(
                    reading.run(), name=f"source.{self._id}.{source_partition}"
                )
                self._running[source_partition] = home, reading, task

    def end(self, partition: int) -> None:
        """Cancels the consumers of a partition that this node no longer leads."""
        for source_partition, (home, _, task) in list(self._running.items()):
            if home == partition:
                task.cancel()
                self._stopping_tasks.add(task)
                del self._running[source_partition]

    def notify_capacity(self, source_partition: str | None) -> None:
        """Wakes one source partition's consumer, or all consumers if given None."""
        for name, (_, reading, _) in self._running.items():
            if source_partition in (None, name):
                reading.notify_capacity()

    def statistics(self) -> list[SourcePartitionStatistics]:
        if self._problem and not self._running:
            source = self.wanted.subscription.source
            return [
                SourcePartitionStatistics(
                    self._id, "", self._problem, None, source, is_failing=True
                )
            ]
        return [reading.statistics() for _, reading, _ in self._running.values()]

    async def _run(self) -> None:
        """Connects to the source, and starts consumers as source partitions appear.

        Errors are logged and retried. Cancellation stops the consumers and closes the client.
        """
        await self._readers.wait_for_handover(self.wanted.subscription.source)
        backoff = Backoff(SOURCE_RETRY_MS_INITIAL, SOURCE_RETRY_MS_MAX)
        try:
            while True:
                try:
                    if self._client is None:
                        wanted, key = self.wanted, self._readers.signing_key()
                        settings = with_secrets(wanted.subscription, wanted.connection, key)
                        self._client = self._readers.open_source(self._id, *settings)
                    self._source_partitions = await self._client.parts()
                    self._problem = ""
                except (SourceUnavailable, PerdureError) as error:
                    if self._problem != str(error):
                        self._problem = str(error)
                        log.warning("source.unavailable", subscription=self._id, reason=error)
                except Exception as error:  # bulkhead: other subscriptions keep running
                    self._problem = f"internal error: {error!r}"
                    log.error("source.failed", cause=error, subscription=self._id, part="all")
                else:
                    backoff.reset()
                    self.assign(self._terms)
                    await asyncio.sleep(SOURCE_PARTITIONS_REFRESH_MS / 1000)
                    if not self._running:
                        await self._rest()
                    continue
                await asyncio.sleep(backoff.next_delay_ms() / 1000)
        finally:
            tasks = [task for _, _, task in self._running.values()]
            await cancel_and_wait(*tasks)
            await asyncio.gather(*self._stopping_tasks, return_exceptions=True)
            if self._client is not None:
                await self._client.close()

    def _find_led(self) -> list[tuple[str, int]]:
        """Returns the source partitions that this node should read.

        Each source partition is hashed to a perdure partition, whose leader does the reading. The
        result contains ``(source partition, perdure partition)`` pairs.
        """
        count = self._readers.partition_count
        homes = {
            source_partition: partition_of(
                partition_key_of_source(self._id, source_partition), count
            )
            for source_partition in self._source_partitions
        }
        return [
            (source_partition, home)
            for source_partition, home in homes.items()
            if home in self._terms
        ]

    async def _rest(self) -> None:
        """Disconnects from the source, and waits until this node has something to read.

        The wait lasts at most ``SOURCE_IDLE_MS``, so that new source partitions are still noticed.
        """
        client, self._client = self._client, None
        assert client is not None
        await asyncio.gather(*self._stopping_tasks, return_exceptions=True)
        self._stopping_tasks.start(client.close())
        await asyncio.wait(self._stopping_tasks)
        self._has_duty.clear()
        if not self._find_led():
            with suppress(TimeoutError):
                async with asyncio.timeout(SOURCE_IDLE_MS / 1000):
                    await self._has_duty.wait()


def _make_consumer(
    id: str, subscription: Subscription, part: str, client: SourceClient, ports: ReadingPorts
) -> "PartitionConsumer":
    from perdure.node.sources.outbox_consumer import OutboxConsumer
    from perdure.node.sources.partition_consumer import PartitionConsumer
    from perdure.node.sources.postgres import PostgresClient
    from perdure.node.sources.table_consumer import TableConsumer

    if not isinstance(client, PostgresClient):
        return PartitionConsumer(id, subscription, part, client, ports)
    if subscription.sink == ALL_HANDLERS:
        return TableConsumer(id, subscription, client, ports)
    return OutboxConsumer(id, subscription, client, ports)


def _is_awaiting_backup(processor: Processor, lsn: int) -> bool:
    backup = processor.backup
    if backup is None or not backup.is_active:
        return False
    return not backup.is_restorable(processor.partition, lsn)


def _propose(
    leader: Leader,
    command: Ingest,
    on_applied: Callable[[Outcome], None],
    on_lost: Callable[[PerdureError], None],
) -> None:
    leader.propose(command, 0, on_applied, on_lost)
