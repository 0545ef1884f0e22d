"""Brings requests for streams to the leaders of their partitions, and puts the text of forks
together."""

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

# A partition's appends are batched for this long. Readers notice no difference, and a record with
# its sync costs as much as 50 appends.
STREAM_BATCH_MS = 10


NamedRequest = Create | Write | Delete | Read | Describe | ReadInherited
"""A request for a stream with a name."""

T = TypeVar("T")


class CallLeader(Protocol):
    """Calls the leader of a partition, here or on another node: ``RoutedGateway.call_leader``."""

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
    """Appends to streams that this node leads, since its start, and their bytes.

    ``waiting_bytes`` are not in the log yet. ``durations``: from an append to its answer.
    ``wakes``: calls of workers, by type of subscription and outcome. ``backlog``: what waits for
    workers.
    """

    appended: int
    appended_bytes: int
    waiting_bytes: int
    durations: SummaryStatistics
    wakes: dict[tuple[str, str], int]
    backlog: BacklogStatistics


class StreamAccess:
    """The streams of all partitions, for the ports of a node.

    ``call_leader`` and ``query_node`` are None if this node leads all partitions. ``notify``:
    notifies subscriptions.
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
        """Returns streams of all partitions whose names begin with a prefix, in order.

        With the id of an invocation as prefix, it returns the streams of the invocation.

        Raises:
            PerdureError: a partition has no leader now.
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
        """Returns what has changed among the streams of a follower.

        Raises:
            PerdureError: the partition has no leader now, or doesn't know the follower.
        """
        return (await self._query_leader(PartitionId(request.partition), request)).growth()

    def followers(self, partition: int) -> StreamFollowers:
        """Returns the followers of a partition on this node."""
        return self._local[partition][1].followers

    def partition(self, name: str) -> PartitionId:
        """Returns the partition that has a stream."""
        return partition_of(stream_partition_key(name), self._count)

    def home(self, subscription: str) -> PartitionId:
        """Returns the partition that has a subscription, by its key."""
        return partition_of(key_partition_key(subscription), self._count)

    @property
    def partition_count(self) -> int:
        return self._count

    def submit(self, request: NamedRequest, respond: Respond) -> Cancel:
        """Has the leader answer a request. The result ends the wait of a read."""
        partition = partition_of(stream_partition_key(request.name), self._count)
        local, streams = self._local.get(partition, (None, None))
        if local is None or streams is None or not local.leader.is_leading:
            return self._start(self._request(partition, request), respond)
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
        if current:  # answered already, by a task
            return lambda: current[0]()
        current.append(cancel)
        return lambda: current[0]()

    @property
    def has_other_leaders(self) -> bool:
        """True if another node may lead a partition next."""
        return self._call_leader is not None

    def follow(self, request: Read, take: Take) -> Cancel | None:
        """Passes all text after an offset to a reader, which has what was there before.

        Returns None if this node can't do that: the reader asks for each part of the text then.
        """
        partition = partition_of(stream_partition_key(request.name), self._count)
        local, streams = self._local.get(partition, (None, None))
        if local is None or streams is None or not local.leader.is_leading:
            return None
        return streams.follow(request, take)

    def serve_node(self, partition: int, request: Request, respond: Respond) -> None:
        """Answers a request of another node.

        Raises:
            PerdureError: this node doesn't lead the partition, or the request is refused.
        """
        local, streams = self._local.get(partition, (None, None))
        if local is None or streams is None or not local.leader.is_leading:
            raise PartitionUnavailable(
                f"partition {partition} is not led by this node: ask its current leader"
            )
        streams.handle(request, respond)

    async def request(self, request: NamedRequest) -> StreamResponse:
        """Returns the answer to a request.

        Raises:
            PerdureError: no leader could answer, or it refuses the request.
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
        """Ends all requests that wait for another node."""
        await cancel_and_wait(*self._tasks)

    async def _request(self, partition: PartitionId, request: Request) -> StreamResponse:
        """Asks the leader, and reads what a fork inherits."""
        response = await self._query_leader(partition, request)
        if response.part is not None and isinstance(request, Read):
            return await self._join(request, response)
        return response

    async def _query_leader(self, partition: PartitionId, request: Request) -> StreamResponse:
        """Asks the leader, wherever it is, until there is one."""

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
        """Reads what a fork inherits from the streams that have it, then its own text."""
        partition = partition_of(stream_partition_key(request.name), self._count)
        begin, rewound, capacity = response.begin, response.rewound, request.bytes_max
        texts: list[bytes] = []
        while response.part is not None and capacity > 0:
            part = response.part
            inherited = await self.request(
                ReadInherited(part.stream, response.begin, part.end, capacity)
            )
            if not inherited.payload or (inherited.begin != response.begin and response.begin > 0):
                return StreamResponse(StreamResult.BAD_OFFSET)  # its source has dropped this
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
    """Returns whether a request whose outcome is unknown may be sent again."""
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
