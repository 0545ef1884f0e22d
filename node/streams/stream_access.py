"""Routes stream requests to partition leaders, and assembles the content of forks.

A fork is a stream that inherits its beginning from another stream. The inherited content isn't
copied, and may be in another partition. Reading a fork can therefore involve several leaders.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Protocol, TypeVar

import msgspec

from perdure.cluster.protocol.log_types import NodeId
from perdure.core.batcher import Batcher
from perdure.core.clock import Clock
from perdure.core.errors import OutcomeUnknown, PartitionUnavailable, PerdureError
from perdure.core.hashing import key_partition_key
from perdure.core.ids import PartitionId, partition_of
from perdure.core.summary import Summary, SummaryStatistics
from perdure.core.task_set import cancel_and_wait
from perdure.engine.commands.stream_commands import StreamResult
from perdure.engine.tables.streams import (
    JSON,
    StreamRewrite,
    split_stream_name,
    stream_key,
    stream_partition_key,
)
from perdure.node.partition.gateway import LocalPartition
from perdure.node.streams.partition_streams import PartitionStreams, StreamLimits
from perdure.node.streams.requests import (
    Create,
    Delete,
    Describe,
    List,
    Read,
    ReadGrowth,
    ReadInherited,
    Request,
    StreamChanges,
    StreamResponse,
    StreamSummary,
    Write,
)
from perdure.node.streams.stream_followers import Notify, StreamFollowers, ignore
from perdure.node.streams.stream_readers import Cancel, Respond, Take
from perdure.node.streams.subscription_backlog import BacklogStatistics, SubscriptionBacklogs

# The batching window for appends. The delay is imperceptible to readers, whereas writing and
# syncing a record costs as much as 50 appends.
STREAM_BATCH_MS = 10


NamedRequest = Create | Write | Delete | Read | Describe | ReadInherited
"""A request that is addressed to a single stream."""

T = TypeVar("T")


class CallLeader(Protocol):
    """A function that runs an operation on a partition's leader, wherever that leader is.

    It uses ``call_local`` if this node is the leader, and ``call_node`` otherwise. ``may_repeat``
    says whether a retry is safe when the outcome is unknown. ``RoutedGateway.call_leader`` is the
    implementation.
    """

    async def __call__(
        self,
        partition: PartitionId,
        call_local: Callable[[LocalPartition], Awaitable[T]],
        call_node: Callable[[NodeId], Awaitable[T]],
        *,
        may_repeat: bool,
    ) -> T: ...


RequestFromNode = Callable[[NodeId, PartitionId, Request], Awaitable[StreamResponse]]
"""Sends a request to the leader on another node."""


class StreamStatistics(msgspec.Struct, frozen=True):
    """Stream statistics since startup, for the partitions that this node leads."""

    appended: int
    appended_bytes: int
    # The size of the appends that are still waiting for the log.
    waiting_bytes: int
    # The time from submitting an append to acknowledging it.
    durations: SummaryStatistics
    # Wake counts by subscription type and outcome.
    wakes: dict[tuple[str, str], int]
    backlog: BacklogStatistics


class StreamAccess:
    """A node's entry point for reading and writing streams in any partition.

    ``call_leader`` and ``query_node`` are None if this node leads every partition. ``notify`` is
    called with the key of a subscription whose streams have changed.
    """

    def __init__(
        self,
        partitions: Sequence[LocalPartition],
        partition_count: int,
        clock: Clock,
        limits: StreamLimits,
        call_leader: CallLeader | None = None,
        query_node: RequestFromNode | None = None,
        notify: Notify = ignore,
    ) -> None:
        self._count = partition_count
        self._call_leader = call_leader
        self._query_node = query_node
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self._tasks: set[asyncio.Task[None]] = set()
        self._local: dict[int, tuple[LocalPartition, PartitionStreams]] = {}
        self._durations = Summary()
        self.wakes: Counter[tuple[str, str]] = Counter()
        self.backlogs = SubscriptionBacklogs()
        batcher = Batcher(STREAM_BATCH_MS)  # records of all partitions share a sync
        for local in partitions:
            streams = PartitionStreams(
                local.processor, local.leader, clock, limits, self._durations, batcher, notify
            )
            local.leader.streams = streams
            self._local[local.processor.partition] = local, streams
            if local.leader.is_leading:
                streams.start()

    async def list(self, prefix: str, after: str, limit: int) -> list[StreamSummary]:
        """Returns a sorted page of the streams whose names start with ``prefix``.

        If the prefix is an invocation ID, this lists that invocation's streams.

        Raises:
            PerdureError: A partition has no leader.
        """
        request = List(prefix, after, limit)
        if split_stream_name(prefix) is not None:
            numbers = [partition_of(stream_partition_key(prefix), self._count)]
        else:
            numbers = [PartitionId(number) for number in range(self._count)]
        responses = await asyncio.gather(*(self._query_leader(each, request) for each in numbers))
        summaries = [summary for response in responses for summary in response.summaries()]
        return sorted(summaries, key=lambda each: stream_key(each.name))[:limit]

    async def read_growth(self, request: ReadGrowth) -> StreamChanges:
        """Asks a partition's leader which of a subscription's streams have changed.

        Raises:
            PerdureError: The partition currently has no leader, or doesn't know the subscription.
        """
        return (await self._query_leader(PartitionId(request.partition), request)).growth()

    def followers(self, partition: int) -> StreamFollowers:
        """Returns the object that tracks stream subscriptions for a local partition."""
        return self._local[partition][1].followers

    def partition(self, name: str) -> PartitionId:
        """Returns the partition that owns a stream."""
        return partition_of(stream_partition_key(name), self._count)

    def home(self, subscription: str) -> PartitionId:
        """Returns the partition that owns the subscription with the given key."""
        return partition_of(key_partition_key(subscription), self._count)

    @property
    def partition_count(self) -> int:
        return self._count

    def submit(self, request: NamedRequest, respond: Respond) -> Cancel:
        """Sends a stream request to the responsible leader without waiting.

        ``respond`` is called with the response or error, possibly before this method returns.
        Returns a function that cancels a waiting read.
        """
        partition = partition_of(stream_partition_key(request.name), self._count)
        local, streams = self._local.get(partition, (None, None))
        if local is None or streams is None or not local.leader.is_leading:
            return self._start(self._request(partition, request), respond)
        # Holds the cancel function, which is replaced if the request continues in a task.
        current: list[Cancel] = []

        def on_response(response: StreamResponse | PerdureError) -> None:
            if (
                isinstance(response, StreamResponse)
                and response.part is not None
                and isinstance(request, Read)
            ):
                current[:] = [self._start(self._join(request, response), respond)]
            elif isinstance(response, PartitionUnavailable | OutcomeUnknown) and self._call_leader:
                if _may_repeat(request):
                    current[:] = [self._start(self._request(partition, request), respond)]
                else:
                    respond(OutcomeUnknown(response.message))
            else:
                respond(response)

        try:
            cancel = streams.handle(request, on_response)
        except PerdureError as error:
            self._loop.call_soon(on_response, error)
            return lambda: current[0]() if current else None
        if current:  # ``on_response`` ran synchronously and started a task
            return lambda: current[0]()
        current.append(cancel)
        return lambda: current[0]()

    @property
    def has_other_leaders(self) -> bool:
        """True if other nodes can lead partitions, and False if this node always leads them all."""
        return self._call_leader is not None

    def follow(self, request: Read, take: Take) -> Cancel | None:
        """Tails a stream from the requested offset, calling ``take`` whenever content arrives.

        Returns a function that stops the deliveries. Returns None if tailing isn't possible, for
        example because another node leads the partition. The caller must then fall back to
        individual reads.
        """
        partition = partition_of(stream_partition_key(request.name), self._count)
        local, streams = self._local.get(partition, (None, None))
        if local is None or streams is None or not local.leader.is_leading:
            return None
        return streams.follow(request, take)

    def serve_node(self, partition: int, request: Request, respond: Respond) -> None:
        """Handles a stream request that another node has forwarded to this one.

        Raises:
            PerdureError: This node doesn't lead the partition, or the request is rejected.
        """
        local, streams = self._local.get(partition, (None, None))
        if local is None or streams is None or not local.leader.is_leading:
            raise PartitionUnavailable(
                f"partition {partition} is not led by this node: ask its current leader"
            )
        streams.handle(request, respond)

    async def request(self, request: NamedRequest) -> StreamResponse:
        """Sends a request to the leader and returns its response.

        Raises:
            PerdureError: No leader is available, or the request is rejected.
        """
        done: asyncio.Future[StreamResponse] = self._loop.create_future()
        cancel = self.submit(request, lambda response: _settle(done, response))
        try:
            return await done
        except asyncio.CancelledError:
            cancel()
            raise

    def statistics(self) -> StreamStatistics:
        partitions = [streams for _, streams in self._local.values()]
        return StreamStatistics(
            sum(each.publisher.appended for each in partitions),
            sum(each.publisher.appended_bytes for each in partitions),
            sum(each.publisher.waiting_bytes for each in partitions),
            self._durations.statistics(),
            dict(self.wakes),
            self.backlogs.statistics(self._leads, self._clock.now_ms()),
        )

    def _leads(self, partition: PartitionId) -> bool:
        local = self._local.get(partition)
        return local is not None and local[0].leader.is_leading

    async def aclose(self) -> None:
        """Cancels all requests that are running in background tasks."""
        await cancel_and_wait(*self._tasks)

    async def _request(self, partition: PartitionId, request: Request) -> StreamResponse:
        """Returns the leader's response, adding any inherited content for a forked stream."""
        response = await self._query_leader(partition, request)
        if response.part is not None and isinstance(request, Read):
            return await self._join(request, response)
        return response

    async def _query_leader(self, partition: PartitionId, request: Request) -> StreamResponse:
        """Sends a request to the partition's leader, waiting for a leader if there is none yet."""

        async def call_local(local: LocalPartition) -> StreamResponse:
            done: asyncio.Future[StreamResponse] = self._loop.create_future()
            streams = self._local[local.processor.partition][1]
            cancel = streams.handle(request, lambda response: _settle(done, response))
            try:
                return await done
            except asyncio.CancelledError:
                cancel()
                raise

        if self._call_leader is None or self._query_node is None:
            return await call_local(self._local[partition][0])
        query_node = self._query_node

        async def call_node(node: NodeId) -> StreamResponse:
            return await query_node(node, partition, request)

        return await self._call_leader(
            partition, call_local, call_node, may_repeat=_may_repeat(request)
        )

    async def _join(self, request: Read, response: StreamResponse) -> StreamResponse:
        """Fetches the inherited content that is needed to answer a read of a forked stream.

        The leader's ``response`` only says which stream stores that content. Once the inherited
        content is exhausted, the read continues with the fork's own content.
        """
        partition = partition_of(stream_partition_key(request.name), self._count)
        begin, rewound, capacity = response.begin, response.rewound, request.bytes_max
        texts: list[bytes] = []
        while response.part is not None and capacity > 0:
            part = response.part
            inherited = await self.request(
                ReadInherited(part.stream, response.begin, part.end, capacity)
            )
            if not inherited.payload or (inherited.begin != response.begin and response.begin > 0):
                return StreamResponse(StreamResult.BAD_OFFSET)  # the source has trimmed this range
            texts.append(inherited.payload)
            capacity -= len(inherited.payload)
            at = StreamRewrite(response.at.number, inherited.at.position)
            response = await self._query_leader(partition, Read(request.name, at, max(capacity, 1)))
            if not response.is_done:
                return response
        if response.payload:
            texts.append(response.payload)
        separator = b"," if response.content_type == JSON else b""
        text = separator.join(texts)
        return msgspec.structs.replace(
            response, begin=begin, payload=text, rewound=rewound, part=None
        )

    def _start(self, work: Coroutine[None, None, StreamResponse], respond: Respond) -> Cancel:
        async def run() -> None:
            try:
                response: StreamResponse | PerdureError = await work
            except PerdureError as error:
                response = error
            respond(response)

        task = self._loop.create_task(run())
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return lambda: None if task.done() else _cancel(task)


def _may_repeat(request: Request) -> bool:
    """Returns whether a request is safe to retry when its outcome is unknown."""
    if isinstance(request, Write):
        return request.producer is not None or not request.count
    return not isinstance(request, Delete)


def _settle(
    done: "asyncio.Future[StreamResponse]", response: StreamResponse | PerdureError
) -> None:
    if done.done():
        return
    if isinstance(response, PerdureError):
        done.set_exception(response)
    else:
        done.set_result(response)


def _cancel(task: "asyncio.Task[None]") -> None:
    task.cancel()
