"""The consumer loop that turns records from Kafka or an outbox into handler calls.

The loop runs on a partition's leader, and proposes each batch of calls to the log. The next batch
is fetched while the previous one is being committed. A proposal takes effect only if the batch
starts at the stored read position. Otherwise, the consumer starts over from that position.
"""

import asyncio
from collections import deque

from perdure.core.errors import PerdureError
from perdure.core.limits import (
    SOURCE_PARKED_MAX,
    SOURCE_RECORDS_PER_BATCH_MAX,
    SOURCE_RETRY_MS_INITIAL,
    SOURCE_RETRY_MS_MAX,
)
from perdure.core.retry import Backoff
from perdure.core.structured_logging import logger
from perdure.engine.commands.actions import Ingested, Outcome
from perdure.engine.commands.commands import Ingest, Invoke
from perdure.engine.sources import is_stopped
from perdure.engine.tables.ruleset import Subscription
from perdure.engine.tables.sources import ParkedRecord, SourcePartition, source_partition_key
from perdure.node.sources.acknowledgements import Acknowledgements
from perdure.node.sources.calls import Callee, RecordCalls, find_callee, park
from perdure.node.sources.consumer_ports import ReadingPorts
from perdure.node.sources.interface import (
    PartitionReader,
    PositionLost,
    SourceBatch,
    SourceClient,
    SourceRecord,
    SourceUnavailable,
)
from perdure.node.sources.settings import OwnOptions, split_sink
from perdure.node.sources.statistics import SourcePartitionStatistics

log = logger("sources")

# The pipeline depth: one batch can be prepared while another is being committed.
SOURCE_BATCHES_IN_FLIGHT_MAX = 2
# Pending invocations are counted by sampling. At the limit, about this many are samples, which
# report their completion.
SOURCE_SAMPLES = 200


class _Moved(Exception):
    """Signals that the consumer must start over from the position stored in the tables."""


class PartitionConsumer:
    """Reads a Kafka partition or an outbox, and calls the subscribed handler for each record.

    Whenever the subscription changes, a new consumer replaces this one.
    """

    def __init__(
        self,
        id: str,
        subscription: Subscription,
        source_partition: str,
        client: SourceClient,
        ports: ReadingPorts,
    ) -> None:
        self._id = id
        self._subscription = subscription
        self._source_partition = source_partition
        self._client = client
        self._ports = ports
        self._key = source_partition_key(id, source_partition)
        self._options = OwnOptions.read(subscription.options)
        self._sample_every = max(self._options.pending_max // SOURCE_SAMPLES, 1)
        self._calls = RecordCalls(id, subscription, source_partition, ports.clock, ports.entropy)
        self._reader: PartitionReader | None = None
        self._acknowledgements = Acknowledgements(
            self._acknowledge, ports.is_awaiting_backup, ports.clock
        )
        if client.keeps_records:  # a restored node can read them again
            self._acknowledgements.stop_holding()
        self._in_flight: deque[asyncio.Future[Outcome | PerdureError]] = deque()
        self._capacity_freed = asyncio.Event()
        self._waits_for = "the consumer is starting"
        self._is_failing = False
        # Remembered until it is stored, because a source that grows again can hide the loss.
        self._lost_position: PositionLost | None = None
        # The position and record count that will be stored once all proposals are applied.
        self._position = b""
        self._record_count = 0
        self._samples_in_flight = 0
        self._count_max = SOURCE_RECORDS_PER_BATCH_MAX

    async def run(self) -> None:
        """Consumes records, retrying with backoff after errors.

        Runs until it is cancelled, the subscription changes, or an error requires an operator.
        """
        backoff = Backoff(SOURCE_RETRY_MS_INITIAL, SOURCE_RETRY_MS_MAX)
        while True:
            begun_at = self._ports.clock.monotonic()
            try:
                await self._read()
                return
            except _Moved:
                continue
            except (SourceUnavailable, PerdureError) as error:
                if self._waits_for != str(error):
                    self._fail(str(error))
                    self._report(error)
            except PositionLost as error:
                self._lost_position = error
                continue
            except Exception as error:  # bulkhead: other consumers keep running
                self._fail(f"internal error: {error!r}")
                log.error(
                    "source.failed", cause=error, subscription=self._id, part=self._source_partition
                )
            finally:
                await self._settle()
            if self._ports.clock.monotonic() - begun_at > SOURCE_RETRY_MS_MAX / 1000:
                backoff.reset()
            await asyncio.sleep(backoff.next_delay_ms() / 1000)

    def notify_capacity(self) -> None:
        """Makes a waiting consumer check again whether it can read more records.

        The consumer may be waiting for invocations to finish, or for its handler to be registered.
        """
        self._capacity_freed.set()

    def prepare_handover(self) -> None:
        """Stops delaying acknowledgements, because the subscription was changed or removed.

        A new subscription would deliver any unacknowledged records a second time.
        """
        self._acknowledgements.stop_holding()

    def statistics(self) -> SourcePartitionStatistics:
        lag = self._reader.lag() if self._reader is not None else None
        return SourcePartitionStatistics(
            self._id,
            self._source_partition,
            self._waits_for,
            lag,
            self._subscription.source,
            self._is_failing,
            self._row().parked_count,
            self._acknowledgements.record_count,
        )

    # --- One pass ---------------------------------------------------------------------------------

    async def _read(self) -> None:
        """Reads from the stored position. Returns only if the consumer should stop."""
        if self._ports.store.ruleset.subscriptions.get(self._id) != self._subscription:
            return  # a consumer for the new version will take over
        row = self._row()
        if is_stopped(row, self._subscription):
            self._fail(row.stop_reason)
            return
        if self._lost_position is not None:
            await self._stop(str(self._lost_position))
            return
        position = row.position
        if not position or row.seek_version < self._subscription.seek_version:
            position = await self._begin(row)
        self._position, self._record_count = position, row.record_count
        await self._wait_for_turn()
        reader = self._reader = await self._client.open(self._source_partition, position)
        if not self._client.keeps_records:  # the previous reader may have left some behind
            self._acknowledgements.add(position, self._ports.store.applied_lsn, 0)
        await self._consume(reader)

    async def _wait_for_turn(self) -> None:
        """Waits until no other subscription owns the records. Kafka's can have many readers."""

    async def _consume(self, reader: PartitionReader) -> None:
        """Proposes one batch after another, until an exception ends the pass."""
        while True:
            callee, count_max = await self._wait_for_capacity()
            self._waits_for, self._is_failing = "", False
            batch = await reader.read(min(count_max, self._count_max))
            self._count_max = SOURCE_RECORDS_PER_BATCH_MAX
            await self._take(batch, callee)

    async def _begin(self, row: SourcePartition) -> bytes:
        """Resolves and stores the starting position, for a new subscription or after a seek."""
        subscription = self._subscription
        if subscription.seek_version:
            position = await self._client.find_position(self._source_partition, subscription.seek)
        else:
            position = await self._client.first_position(self._source_partition)
        command = Ingest(
            self._id,
            self._source_partition,
            subscription.version,
            row.position,
            position,
            seek_version=subscription.seek_version,
        )
        self._propose(command)
        await self._settle()
        if self._row().position != position:
            raise _Moved
        return position

    async def _wait_for_capacity(self) -> tuple[Callee, int]:
        """Waits until the consumer may read another batch.

        The handler must be registered, and the number of unfinished invocations must be below the
        limit. Returns the handler and the number of records that may be read.
        """
        while len(self._in_flight) >= SOURCE_BATCHES_IN_FLIGHT_MAX:
            await self._settle_first()
        service, handler = split_sink(self._subscription.sink)
        while True:
            self._capacity_freed.clear()
            callee = find_callee(self._ports.catalogue(), service, handler)
            open_count = (self._row().open_count + self._samples_in_flight) * self._sample_every
            capacity = self._options.pending_max - open_count
            if callee is None or not callee.route.is_supported:
                self._fail(f"the handler {service}/{handler} isn't registered")
            elif capacity <= 0:
                self._waits_for = f"{open_count} invocations are still in flight"
                self._is_failing = False
            else:
                return callee, capacity
            await self._capacity_freed.wait()

    async def _take(self, batch: SourceBatch, callee: Callee) -> None:
        """Converts a batch of records to calls, and proposes the calls to the log.

        Invalid records are parked if possible. Consumption stops if a record can't be parked, or if
        too many have been.
        """
        calls: list[Invoke] = []
        parked: list[ParkedRecord] = []
        now_ms, era = self._ports.clock.now_ms(), self._row().era
        for index, record in enumerate(batch.records):
            is_sample = (self._record_count + len(calls)) % self._sample_every == 0
            try:
                calls.append(self._calls.make(callee, record, era if is_sample else None))
            except ValueError as error:
                is_kept = self._client.keeps_records
                row = park(record, callee.route, str(error), now_ms, is_kept=is_kept)
                if row is None or not self._options.parks:
                    await self._stop_at(index, record, str(error))
                else:
                    parked.append(row)
        reason = self._reason_to_stop(parked)
        self._propose(
            Ingest(
                self._id,
                self._source_partition,
                self._subscription.version,
                self._position,
                batch.position,
                tuple(calls),
                tuple(parked),
                stop_reason=reason,
            ),
            batch.records[-1].created_at_ms if batch.records else 0,
        )
        self._position = batch.position
        self._record_count += len(calls)
        if reason:
            raise _Moved

    def _reason_to_stop(self, parked: list[ParkedRecord]) -> str:
        if parked and self._row().parked_count + len(parked) >= SOURCE_PARKED_MAX:
            return (
                f"{SOURCE_PARKED_MAX} records are parked, most recently because {parked[-1].reason}"
            )
        return ""

    async def _stop_at(self, index: int, record: SourceRecord, reason: str) -> None:
        """Arranges for consumption to stop at a record that can't become a call.

        If the record is the first in its batch, the source partition is stopped now. Otherwise, the
        next read is shortened so that the earlier records are still delivered. Either way, this
        raises ``_Moved`` to restart from the stored position.
        """
        if index:
            self._count_max = index
        else:
            await self._stop(f"record {record.id} can't be turned into an invocation: {reason}")
        raise _Moved

    async def _stop(self, reason: str) -> None:
        """Durably marks the source partition as stopped until an operator intervenes.

        Raises ``PerdureError`` or ``_Moved`` if the mark may not have been stored.
        """
        await self._settle()
        position = self._row().position
        version = self._subscription.version
        log.warning(
            "source.stopped", subscription=self._id, part=self._source_partition, reason=reason
        )
        self._fail(reason)
        self._propose(
            Ingest(
                self._id, self._source_partition, version, position, position, stop_reason=reason
            )
        )
        await self._settle_first()

    # --- Proposals --------------------------------------------------------------------------------

    def _propose(self, command: Ingest, created_at_ms: int = 0) -> None:
        """Proposes a command without waiting. The ``_in_flight`` queue tracks the outcome."""
        applied: asyncio.Future[Outcome | PerdureError] = asyncio.get_running_loop().create_future()
        sample_count = sum(call.sink is not None for call in command.calls)

        def on_applied(outcome: Outcome) -> None:
            self._samples_in_flight -= sample_count
            if isinstance(outcome, Ingested) and outcome.is_applied:
                self._on_applied(command, created_at_ms)
            if not applied.done():
                applied.set_result(outcome)

        def on_lost(error: PerdureError) -> None:
            self._samples_in_flight -= sample_count
            if not applied.done():
                applied.set_result(error)

        self._ports.propose(command, on_applied, on_lost)
        self._samples_in_flight += sample_count
        self._in_flight.append(applied)

    def _on_applied(self, command: Ingest, created_at_ms: int) -> None:
        self._ports.counters.count(self._id, len(command.calls), len(command.parked))
        if created_at_ms:
            delay_s = (self._ports.clock.now_ms() - created_at_ms) / 1000
            self._ports.counters.delays.add(max(delay_s, 0))
        if self._reader is not None:
            count = len(command.calls) + len(command.parked)
            self._acknowledgements.add(command.position, self._ports.store.applied_lsn, count)

    def _acknowledge(self, position: bytes) -> None:
        assert self._reader is not None
        self._reader.on_applied(position)

    async def _settle_first(self) -> None:
        outcome = await self._in_flight[0]
        self._in_flight.popleft()
        if isinstance(outcome, PerdureError):
            raise outcome
        if not (isinstance(outcome, Ingested) and outcome.is_applied):
            raise _Moved

    async def _settle(self) -> None:
        """Waits for all proposals and acknowledgements, and closes the reader.

        A cancelled consumer leaves records that aren't backed up in their source, because the node
        may be stopping after a disk failure.
        """
        task = asyncio.current_task()
        assert task is not None
        try:
            if self._in_flight:
                await asyncio.wait(self._in_flight)  # the tables will show what was applied
            if not task.cancelling():
                await self._acknowledgements.drain()
        finally:
            self._in_flight.clear()
            self._acknowledgements.discard()
            reader, self._reader = self._reader, None
            if reader is not None:
                reader.close()

    def _row(self) -> SourcePartition:
        return self._ports.store.sources.get(self._key) or SourcePartition(b"", 0)

    def _fail(self, reason: str) -> None:
        self._waits_for, self._is_failing = reason, True

    def _report(self, error: Exception) -> None:
        log.warning(
            "source.part.unavailable",
            subscription=self._id,
            part=self._source_partition,
            reason=error,
        )
