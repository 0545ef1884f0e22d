"""The Apache Kafka connector.

Partitions are assigned manually instead of through a consumer group, so there are no rebalances.
Positions include the topic ID, so a topic that has been deleted and recreated is recognized and
read from the beginning.
"""

import asyncio
import logging
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from functools import partial
from importlib.util import find_spec
from itertools import count
from typing import TYPE_CHECKING, TypeVar, cast

from perdure.core.executor import PoolExecutor, run_in_executor, wait_for_answer
from perdure.core.limits import MIB, SOURCE_BYTES_PER_BATCH, SOURCE_RECORDS_PER_BATCH_MAX
from perdure.core.structured_logging import logger
from perdure.core.task_supervisor import spawn_critical
from perdure.engine.tables.ruleset import Connection, Subscription
from perdure.node.sources.interface import (
    PositionLost,
    SourceBatch,
    SourceRecord,
    SourceUnavailable,
)
from perdure.node.sources.kafka_properties import OF_READERS, make_config
from perdure.node.sources.settings import BEGINNING, END, split_source

if TYPE_CHECKING:  # an optional dependency, imported lazily
    from confluent_kafka import KafkaError, Message, TopicPartition

log = logger("sources")

# Limits on the messages buffered per Kafka partition. Fetching pauses when either is reached.
KAFKA_BUFFERED_MAX = 2_048
KAFKA_BUFFERED_BYTES_MAX = 8 * MIB
# The poll timeout, which also bounds how long queued jobs and shutdown wait for the thread.
KAFKA_POLL_MS = 500
# How often to check whether the topic was recreated, and to commit offsets.
KAFKA_CHECK_MS = 5_000
KAFKA_REQUEST_MS = 5_000
# How long a new subscription waits before it reads the offsets of a named group. Another node may
# still be committing them for a subscription that has just been removed.
KAFKA_HANDOVER_MS = 2_000


T = TypeVar("T")

_WRONG = "invalid client settings"
_EARLIEST = ("earliest", "smallest", "beginning")

_SERIALS = count(1)

# Discard librdkafka's log, which repeats the same line many times a second. Its errors are reported
# in the source partition's status instead.
_QUIET = logging.Logger("librdkafka")
_QUIET.addHandler(logging.NullHandler())

# Brokers before 2.8 have no topic ids and report 16 zero bytes, here in base64.
UNKNOWN_TOPIC_ID = "AAAAAAAAAAAAAAAAAAAAAA"


class KafkaClient:
    """One subscription's Kafka consumer, plus an admin client for looking up the topic.

    All consumer calls are queued as jobs, and run on a single thread between polls. A call from
    another thread would block for as long as a poll is in progress.
    """

    keeps_records = True

    def __init__(self, id: str, subscription: Subscription, connection: Connection) -> None:
        check_installed()
        self._id = id
        self._topic = split_source(subscription.source)[2]
        self._created_at_ms = subscription.created_at_ms
        try:
            self._config = make_config(id, connection.properties, subscription.options)
        except ValueError as error:
            raise SourceUnavailable(f"{_WRONG}: {error}") from error
        self._reset = self._config.pop("auto.offset.reset", "latest")
        self._loop = asyncio.get_running_loop()
        self._thread = PoolExecutor("kafka", 1)
        self._jobs: deque[Callable[[], None]] = deque()  # run by the thread between polls
        # The serial number of each assigned partition's reader. Only the thread accesses this.
        self._serials: dict[int, int] = {}
        self._source_partitions: dict[int, KafkaPartition] = {}
        # The position to commit for each partition. It outlives its reader until the next commit.
        self.applied: dict[int, bytes] = {}
        self.topic_id = ""  # unknown until the first lookup
        self._problem = ""
        self._tasks: list[asyncio.Task[None]] = []  # empty until connected
        self._is_closed = False

    async def _connect(self) -> None:
        try:
            await run_in_executor(self._thread, self._make_clients)
        except Exception as error:  # bulkhead: the libraries have no common exception class
            raise SourceUnavailable(f"{_WRONG}: {_text(error)}") from error
        self._tasks = [
            spawn_critical(self._keep_running(self._pump), "kafka.pump"),
            spawn_critical(self._keep_running(self._check_often), "kafka.check"),
        ]

    async def _keep_running(self, work: Callable[[], Awaitable[None]]) -> None:
        """Runs a background loop, and restarts it after an unexpected error.

        The readers fail too, because they would otherwise skip any messages that the loop has lost.
        """
        while not self._is_closed:
            try:
                await work()
            except Exception as error:  # bulkhead: other subscriptions keep running
                log.error("source.failed", cause=error, subscription=self._id, part="all")
                self._fail(self._source_partitions, f"internal error: {error!r}")
                await asyncio.sleep(KAFKA_POLL_MS / 1000)

    def _make_clients(self) -> None:
        """Creates the consumer and the admin client.

        This runs on the consumer's thread, because fetching an OAuth token may block.
        """
        from confluent_kafka import Consumer
        from confluent_kafka.admin import AdminClient

        if callable(sign_in := self._config.get("oauth_cb")):
            sign_in("")  # fails with a clearer error than the library would
        changes = {**OF_READERS, "error_cb": self._on_error}
        self._consumer = Consumer({**self._config, **changes}, logger=_QUIET)
        self._admin = AdminClient(self._config, logger=_QUIET)

    # --- Metadata and offsets ---------------------------------------------------------------------

    async def parts(self) -> tuple[str, ...]:
        """Fetches the topic's partition numbers, connecting first if necessary.

        This also updates ``self.topic_id``. If the topic has been deleted and recreated, all open
        readers fail and must be reopened.
        """
        from confluent_kafka import TopicCollection

        if not self._tasks:
            await self._connect()
        futures = self._admin.describe_topics(
            TopicCollection([self._topic]), request_timeout=KAFKA_REQUEST_MS / 1000
        )
        try:
            description = await wait_for_answer(futures[self._topic])
        except Exception as error:  # bulkhead: the library has no common exception class
            raise SourceUnavailable(self._problem or _text(error)) from error
        self._problem = ""
        topic_id = str(description.topic_id)
        if self.topic_id and not is_same_topic(self.topic_id, topic_id):
            self._fail(self._source_partitions, "the topic was deleted and recreated")
        if topic_id != UNKNOWN_TOPIC_ID or not self.topic_id:
            self.topic_id = topic_id
        return tuple(str(each.id) for each in description.partitions)

    async def first_position(self, source_partition: str) -> bytes:
        """Returns a new subscription's starting position in a Kafka partition.

        The consumer group's committed offset is used if there is one. Otherwise, the
        ``auto.offset.reset`` option decides. With ``latest``, reading begins at the subscription's
        creation time rather than at the current end. This avoids skipping records that arrive while
        the reader is starting.
        """
        await self._find_topic()
        if self._config["group.id"] != self._id:
            await asyncio.sleep(KAFKA_HANDOVER_MS / 1000)
        partition = self._partition(source_partition)
        (committed,) = await self._run_job(
            lambda: self._consumer.committed([partition], timeout=KAFKA_REQUEST_MS / 1000)
        )
        if committed.offset >= 0:
            return self.position(committed.offset)
        if self._reset in _EARLIEST:
            return self.position((await self._ends(source_partition))[0])
        return self.position(await self._offset_at(source_partition, self._created_at_ms))

    async def find_position(self, source_partition: str, to: str) -> bytes:
        """Resolves ``beginning``, ``end`` or a timestamp to a position."""
        await self._find_topic()
        if to in (BEGINNING, END):
            first, end = await self._ends(source_partition)
            return self.position(end if to == END else first)
        return self.position(await self._offset_at(source_partition, int(to)))

    async def _offset_at(self, source_partition: str, time_ms: int) -> int:
        """Returns the offset of the first record at or after ``time_ms``.

        If there is no such record, returns the partition's end offset.
        """
        # Query the end first, so that a record arriving between the two queries isn't skipped.
        _, end = await self._ends(source_partition)
        query = self._partition(source_partition, time_ms)
        (located,) = await self._run_job(
            lambda: self._consumer.offsets_for_times([query], timeout=KAFKA_REQUEST_MS / 1000)
        )
        return int(located.offset) if located.offset >= 0 else end

    async def _ends(self, source_partition: str) -> tuple[int, int]:
        """Returns the partition's low and high watermarks."""
        partition = self._partition(source_partition)
        first, end = await self._run_job(
            lambda: self._consumer.get_watermark_offsets(partition, timeout=KAFKA_REQUEST_MS / 1000)
        )
        return int(first), int(end)

    async def _run_job(self, job: Callable[[], T]) -> T:
        """Runs ``job`` on the consumer's thread, and returns the result.

        Raises:
            SourceUnavailable: The job raised an exception.
        """
        future: asyncio.Future[T] = self._loop.create_future()

        def run() -> None:
            try:
                result = job()
            except Exception as error:  # bulkhead: the library has no common exception class
                self._post(partial(_fail_future, future, SourceUnavailable(_text(error))))
            else:
                self._post(partial(_end_future, future, result))

        self._jobs.append(run)
        return await future

    def _post(self, callback: Callable[[], None]) -> None:
        with suppress(RuntimeError):  # the loop is closed
            self._loop.call_soon_threadsafe(callback)

    async def _find_topic(self) -> None:
        if not self.topic_id:
            await self.parts()

    def _partition(self, source_partition: str, offset: int = -1001) -> "TopicPartition":
        from confluent_kafka import TopicPartition

        return TopicPartition(self._topic, int(source_partition), offset)

    def position(self, offset: int) -> bytes:
        return encode_position(self.topic_id, offset)

    # --- Reading ----------------------------------------------------------------------------------

    async def open(self, source_partition: str, position: bytes) -> "KafkaPartition":
        """Starts reading a partition, skipping any records that have expired on the broker.

        If the topic has been recreated, reading starts from the beginning.

        Raises:
            PositionLost: The position is past the end of the partition.
        """
        await self.parts()  # the topic may have been recreated
        topic_id, offset = decode_position(position)
        first, last = await self._ends(source_partition)
        if not is_same_topic(topic_id, self.topic_id):
            log.warning(
                "source.topic.replaced", topic=self._topic, part=source_partition, was_at=offset
            )
            offset = first
        elif offset < first:
            log.warning(
                "source.records.expired",
                topic=self._topic,
                part=source_partition,
                count=first - offset,
            )
            offset = first
        elif offset > last:
            raise PositionLost(
                f"the next offset to read is {offset}, but partition {source_partition} of "
                f"{self._topic} ends at {last}: either Kafka lost records, or the topic was "
                "recreated. Seek to the offset at which reading should resume"
            )
        reader = KafkaPartition(self, int(source_partition), offset)
        self._source_partitions[int(source_partition)] = reader
        self.applied[reader.number] = self.position(offset)
        await self._run_job(partial(self._assign, reader.number, reader.serial, offset))
        return reader

    def _assign(self, number: int, serial: int, offset: int) -> None:
        """Starts fetching a partition. Must be called on the consumer's thread."""
        self._unassign(number)
        partition = self._partition(str(number), offset)
        self._consumer.incremental_assign([partition])
        self._consumer.resume([partition])  # an earlier pause would survive the reassignment
        self._serials[number] = serial

    def _unassign(self, number: int) -> None:
        """Stops fetching a partition. Must be called on the consumer's thread."""
        if self._serials.pop(number, None) is not None:
            self._consumer.incremental_unassign([self._partition(str(number))])

    def forget(self, reader: "KafkaPartition") -> None:
        """Unregisters a reader and stops fetching its partition."""
        if self._source_partitions.get(reader.number) is reader:
            del self._source_partitions[reader.number]
            self._jobs.append(partial(self._end, reader.number, reader.serial))

    def _end(self, number: int, serial: int) -> None:
        if self._serials.get(number) == serial:  # a newer reader may have taken over
            self._unassign(number)

    def pause(self, number: int) -> None:
        """Queues a job that pauses fetching from a partition until ``resume`` is called."""
        self._jobs.append(lambda: self._consumer.pause([self._partition(str(number))]))

    def resume(self, number: int) -> None:
        self._jobs.append(lambda: self._consumer.resume([self._partition(str(number))]))

    async def _pump(self) -> None:
        """Polls for messages and dispatches them to their partitions' readers."""
        while not self._is_closed:
            try:
                messages, ends = await run_in_executor(self._thread, self._poll)
            except Exception as error:  # bulkhead: the library has no common exception class
                self._fail(self._source_partitions, _text(error))
                await asyncio.sleep(KAFKA_POLL_MS / 1000)
                continue
            for serial, message in messages:
                reader = self._source_partitions.get(cast(int, message.partition()))
                # Drop messages that were fetched for an earlier reader of this partition.
                if reader is not None and reader.serial == serial:
                    reader.add(message)
            for number, end in ends.items():
                if (reader := self._source_partitions.get(number)) is not None:
                    reader.end = end

    def _poll(self) -> "tuple[list[tuple[int, Message]], dict[int, int]]":
        """Runs the queued jobs, and then polls for messages.

        This must run on the consumer's thread. Returns the messages, and a mapping from partition
        to high watermark. Each message is paired with the serial number of its intended reader.
        """
        while self._jobs:
            self._jobs.popleft()()
        first = self._consumer.poll(KAFKA_POLL_MS / 1000)
        if first is None:
            return [], {}
        messages = [first, *self._consumer.consume(SOURCE_RECORDS_PER_BATCH_MAX - 1, 0)]
        numbers = self._serials.keys() & {cast(int, each.partition()) for each in messages}
        ends: dict[int, int] = {}
        for number in numbers:
            partition = self._partition(str(number))
            ends[number] = self._consumer.get_watermark_offsets(partition, cached=True)[1]
        return [
            (self._serials.get(cast(int, each.partition()), 0), each) for each in messages
        ], ends

    # --- Watching ---------------------------------------------------------------------------------

    def _on_error(self, error: "KafkaError") -> None:
        """Records a broker error. This is called outside the event loop's thread."""
        self._problem = error.str()

    async def _check_often(self) -> None:
        """Periodically checks whether the topic has been recreated, and commits offsets to Kafka.

        The committed offsets let external monitoring tools report the consumer's lag.
        """
        while True:
            await asyncio.sleep(KAFKA_CHECK_MS / 1000)
            if not self.applied:
                continue
            try:
                await self.parts()
            except SourceUnavailable as error:
                self._fail(self._source_partitions, str(error))
            else:
                self._jobs.append(partial(self._commit_in_background, self._take_offsets()))

    def _fail(self, numbers: Iterable[int], reason: str) -> None:
        for number in list(numbers):
            self._source_partitions[number].fail(reason)

    def _take_offsets(self) -> "list[TopicPartition]":
        """Returns the offsets to commit, and forgets those of partitions that are no longer read.

        Unchanged offsets are included, because their last commit may have failed.
        """
        positions = {number: decode_position(each) for number, each in self.applied.items()}
        self.applied = {number: self.applied[number] for number in self._source_partitions}
        return [
            self._partition(str(number), offset)
            for number, (topic_id, offset) in positions.items()
            if is_same_topic(topic_id, self.topic_id)
        ]

    def _commit_in_background(self, offsets: "list[TopicPartition]") -> None:
        if offsets:
            with suppress(Exception):  # bulkhead: the next round commits them again
                self._consumer.commit(offsets=offsets, asynchronous=True)

    async def close(self) -> None:
        """Commits the last offsets, and closes the connection.

        A commit has no timeout of its own, so the thread is left to finish if the brokers are down.
        """
        if self._is_closed:
            return
        self._is_closed = True
        if self._tasks:
            pump, check = self._tasks
            check.cancel()
            await asyncio.wait([pump])
            try:
                async with asyncio.timeout(KAFKA_REQUEST_MS / 1000):
                    await run_in_executor(self._thread, partial(self._close, self._take_offsets()))
            except Exception as error:  # bulkhead: the library has no common exception class
                reason = _text(error) or "the brokers didn't respond in time"
                log.warning("source.commit.failed", subscription=self._id, reason=reason)
        self._thread.close()

    def _close(self, offsets: "list[TopicPartition]") -> None:
        """Runs the remaining jobs, commits and closes. Must run on the consumer's thread."""
        with closing(self._consumer):
            while self._jobs:
                self._jobs.popleft()()
            if offsets:
                for result in self._consumer.commit(offsets=offsets, asynchronous=False):
                    if result.error is not None:
                        raise SourceUnavailable(result.error.str())


class KafkaPartition:
    """A buffered reader for one Kafka partition, starting at ``offset``."""

    def __init__(self, client: KafkaClient, number: int, offset: int) -> None:
        self.number = number
        self.serial = next(_SERIALS)
        self.end = -1  # the high watermark at the last fetch, or -1 if unknown
        self._client = client
        self._offset = offset
        self._messages: deque[Message] = deque()
        self._bytes = 0
        self._is_paused = False
        self._failure = ""
        self._arrived = asyncio.Event()

    async def read(self, count_max: int) -> SourceBatch:
        """Waits for the next batch of up to ``count_max`` records.

        The batch is empty if only Kafka's control records were found. Such a batch still advances
        the position.
        """
        while True:
            if self._failure:
                raise SourceUnavailable(self._failure)
            if self._messages:
                before = self._offset
                records = self._take(count_max)
                if self._offset != before:
                    return SourceBatch(tuple(records), self._client.position(self._offset))
            else:
                self._arrived.clear()
                await self._arrived.wait()

    def _take(self, count_max: int) -> list[SourceRecord]:
        records: list[SourceRecord] = []
        size = 0
        while self._messages and len(records) < count_max:
            message = self._messages[0]
            size += len(message)
            if records and size > SOURCE_BYTES_PER_BATCH:
                break
            self._messages.popleft()
            self._bytes -= len(message)
            offset = cast(int, message.offset())
            if message.error() is not None:  # the end of the partition
                self._offset = max(offset, self._offset)
                continue
            records.append(self._record(message, offset))
            self._offset = offset + 1
        if self._is_paused and not self._is_full(4):
            self._is_paused = False
            self._client.resume(self.number)
        return records

    def _record(self, message: "Message", offset: int) -> SourceRecord:
        _, time_ms = message.timestamp()
        headers = [
            ("kafka.partition", str(self.number)),
            ("kafka.offset", str(offset)),
            ("kafka.timestamp", str(time_ms)),
        ]
        value = message.value()
        if value is None:
            headers.append(("kafka.tombstone", "true"))
        for name, content in message.headers() or ():
            if not name.startswith("kafka.") and (text := _header_text(content)) is not None:
                headers.append((name, text))
        id = f"{self._client.topic_id}/{offset}"
        return SourceRecord(id, message.key(), value, tuple(headers), max(time_ms, 0))

    def add(self, message: "Message") -> None:
        """Buffers a fetched message, and pauses fetching if the buffer is full.

        If the message carries an error other than end-of-partition, the reader fails instead.
        """
        error = message.error()
        if error is not None and error.name() != "_PARTITION_EOF":
            self.fail(error.str())
            return
        self._messages.append(message)
        self._bytes += len(message)
        if not self._is_paused and self._is_full(1):
            self._is_paused = True
            self._client.pause(self.number)
        self._arrived.set()

    def _is_full(self, divisor: int) -> bool:
        """Returns whether the buffer is at least ``1 / divisor`` full."""
        return (
            divisor * len(self._messages) >= KAFKA_BUFFERED_MAX
            or divisor * self._bytes >= KAFKA_BUFFERED_BYTES_MAX
        )

    def fail(self, reason: str) -> None:
        """Makes further reads fail, so that the partition has to be reopened."""
        self._failure = reason
        self._arrived.set()

    def on_applied(self, position: bytes) -> None:
        """Records the applied offset, to be committed to the consumer group later."""
        self._client.applied[self.number] = position

    def lag(self) -> int | None:
        return max(self.end - self._offset, 0) if self.end >= 0 else None

    def close(self) -> None:
        self._client.forget(self)


def check_installed() -> None:
    """Raises ``SourceUnavailable`` if the confluent-kafka package isn't installed."""
    if find_spec("confluent_kafka") is None:
        raise SourceUnavailable(
            "reading from Kafka requires the confluent-kafka package on each node: pip install "
            "'perdure[kafka]'"
        )


def _text(error: Exception) -> str:
    """Returns an exception's message, unwrapping a ``KafkaError`` if there is one."""
    cause = error.args[0] if error.args else error
    text = getattr(cause, "str", None)
    return str(text()) if callable(text) else str(cause)


def _header_text(content: object) -> str | None:
    """Decodes a header value as UTF-8. Returns None if it isn't valid text."""
    if isinstance(content, str):
        return content
    try:
        return content.decode() if isinstance(content, bytes) else None
    except UnicodeDecodeError:
        return None


def _end_future(future: "asyncio.Future[T]", result: T) -> None:
    if not future.done():
        future.set_result(result)


def _fail_future(future: "asyncio.Future[T]", failure: Exception) -> None:
    if not future.done():
        future.set_exception(failure)


def encode_position(topic_id: str, offset: int) -> bytes:
    """Encodes a read position as ``<topic ID>/<offset of the next record>``."""
    return f"{topic_id}/{offset}".encode()


def decode_position(position: bytes) -> tuple[str, int]:
    """Decodes a position into the topic ID and the next record's offset."""
    topic_id, _, offset = position.decode().rpartition("/")
    return topic_id, int(offset)


def is_same_topic(one: str, other: str) -> bool:
    """Returns whether two topic IDs may refer to the same topic.

    An unknown ID matches any other, because existing topics gain an ID when brokers are upgraded.
    """
    return one == other or UNKNOWN_TOPIC_ID in (one, other)
