"""The query coordinator, which runs SQL statements for the admin API from the event loop.

A statement is first planned in a child process, as a trial, and then in a thread. The leaders of
the relevant partitions then flush their tables, open snapshots and capture their running sessions.
The result is streamed in chunks, with backpressure from the client.
"""

import asyncio
import contextlib
import importlib
from collections import deque
from collections.abc import AsyncGenerator, Callable, Sequence
from contextlib import aclosing
from itertools import count
from typing import TYPE_CHECKING, NamedTuple, Self

import msgspec

from perdure.access.permissions import Grant
from perdure.admin.sql.local_tables import LocalTables
from perdure.admin.sql.read_view import ReadView
from perdure.admin.sql.remote_scan_client import RemoteReadView, open_all
from perdure.admin.sql.remote_scan_server import RemoteScanServer
from perdure.admin.sql.result_chunk import ResultChunk, ResultFormat
from perdure.admin.sql.trial_planner import TrialPlanner
from perdure.core.clock import Clock
from perdure.core.errors import (
    PartitionUnavailable,
    QueryRefused,
    QueryUnavailable,
    TooManyRequests,
)
from perdure.core.executor import Executor, SingleThreadExecutor, run_in_executor
from perdure.core.limits import (
    QUERIES_MAX,
    QUERIES_WAITING_MAX,
    QUERY_MEMORY_BYTES,
    QUERY_RETRY_TIMEOUT_MS,
    QUERY_STATEMENT_BYTES_MAX,
    QUERY_TIMEOUT_MS,
    ROUTE_RETRY_MS_INITIAL,
    ROUTE_RETRY_MS_MAX,
)
from perdure.core.retry import Backoff
from perdure.node.partition.gateway import LocalPartition
from perdure.node.partition.leader_directory import LeaderDirectory
from perdure.node.registry.model import Registry

if TYPE_CHECKING:  # importing it loads the query engine
    from perdure.admin.sql.execution import Execution, Planned


class RemainingChunks:
    """An async iterator over a query result, starting at the second chunk.

    Requesting a chunk marks the previous one as consumed, which lets the query thread produce more.
    """

    def __init__(self, chunks: AsyncGenerator[ResultChunk], first: ResultChunk) -> None:
        self._chunks = chunks
        self._previous = first

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> bytes:
        self._previous.on_consumed()
        self._previous = await anext(self._chunks)
        return self._previous.data

    async def aclose(self) -> None:
        """Cancels the statement if it is still running."""
        await self._chunks.aclose()


class QueryResult(NamedTuple):
    """A query result whose first chunk is ready."""

    media_type: str
    first: bytes
    # The rest of the result, if any. The iterator holds a thread and snapshots until it is
    # exhausted or closed. It can raise the same errors as ``execute``, although most errors occur
    # before the first chunk.
    remaining: RemainingChunks | None


class Statement(NamedTuple):
    """A SQL statement, with its result format and the caller's access restrictions."""

    text: str
    format: ResultFormat
    # If false, payload columns are NULL.
    has_payloads: bool = True
    # Only rows that one of these grants covers are visible. None means no restriction.
    grants: Sequence[Grant] | None = None


class QueryLimits(msgspec.Struct, frozen=True):
    """Resource limits for a single statement."""

    timeout_ms: int = QUERY_TIMEOUT_MS
    memory_bytes_max: int = QUERY_MEMORY_BYTES


class QueryStatistics(msgspec.Struct, frozen=True):
    """Statistics about this node's SQL statements.

    ``running`` and ``waiting`` are current counts. The others are totals since the node started.
    """

    running: int
    waiting: int
    completed: int
    failed: int
    rows_read: int


class QueryService:
    """Runs SQL statements across all partitions.

    ``leaders`` locates the partitions that other nodes lead. It is None on a single node.
    """

    def __init__(
        self,
        partitions: Sequence[LocalPartition],
        registry: Callable[[], Registry],
        clock: Clock,
        limits: QueryLimits | None = None,
        leaders: LeaderDirectory | None = None,
    ) -> None:
        self._tables = LocalTables(partitions, is_single_node=leaders is None)
        self._registry = registry
        self._clock = clock
        self._limits = limits if limits is not None else QueryLimits()
        self._leaders = leaders
        self._scan_server: RemoteScanServer | None = None
        if leaders is not None:
            self._scan_server = RemoteScanServer(self._tables, registry, leaders.transport, clock)
        self._trial_planner = TrialPlanner(self._tables.partition_count)
        self._tickets = count(1)
        self._idle: list[Executor] = []
        self._threads: list[Executor] = []
        self._executions: set[Execution] = set()
        self._waiting: deque[asyncio.Future[Executor]] = deque()
        self._completed = self._failed = self._rows_read = 0

    async def execute(self, statement: Statement) -> QueryResult:
        """Starts a statement and waits for the first chunk of its result.

        Raises:
            QueryRefused: The statement is invalid.
            RightMissing: The statement reads a table that is unavailable to restricted callers.
            QueryTooLarge: The statement exceeded its time or memory limit.
            PartitionUnavailable: A required partition has no leader.
            QueryUnavailable: The query engine isn't installed, or can't be started.
            TooManyRequests: Too many statements are already queued.
        """
        if len(statement.text) > QUERY_STATEMENT_BYTES_MAX:
            raise QueryRefused(f"the statement exceeds {QUERY_STATEMENT_BYTES_MAX} characters")
        chunks = self._chunks(statement)
        first = await anext(chunks)
        remaining: RemainingChunks | None = None
        if first.is_last:
            # Exhaust the generator, so that it releases the thread and snapshots.
            await anext(chunks, None)
        else:
            remaining = RemainingChunks(chunks, first)
        return QueryResult(statement.format.media_type, first.data, remaining)

    def statistics(self) -> QueryStatistics:
        running = len(self._threads) - len(self._idle)
        rows_read = self._rows_read + (
            self._scan_server.rows_read if self._scan_server is not None else 0
        )
        return QueryStatistics(
            running, len(self._waiting), self._completed, self._failed, rows_read
        )

    def close(self) -> None:
        """Cancels all statements and stops the threads and the child process."""
        self._trial_planner.close()
        for execution in list(self._executions):
            execution.cancel()
        for thread in self._threads:
            thread.close()
        if self._scan_server is not None:
            self._scan_server.close()

    # --- One statement --------------------------------------------------------------------------

    async def _chunks(self, statement: Statement) -> AsyncGenerator[ResultChunk]:
        thread = await self._acquire_thread()
        self._failed += 1  # Reverted below if the statement succeeds.
        try:
            async with aclosing(self._run_with_retries(thread, statement)) as chunks:
                async for chunk in chunks:
                    yield chunk
        finally:
            self._release_thread(thread)
        self._failed -= 1
        self._completed += 1

    async def _run_with_retries(
        self, thread: Executor, statement: Statement
    ) -> AsyncGenerator[ResultChunk]:
        """Runs a statement, retrying with backoff while a partition is unavailable.

        It gives up after a time limit, and never retries once a chunk has been yielded.
        """
        await run_in_executor(thread, _load_engine)
        planned = await self._plan_after_trial(thread, statement)
        started = self._clock.monotonic()
        backoff = Backoff(ROUTE_RETRY_MS_INITIAL, ROUTE_RETRY_MS_MAX)
        while True:
            has_output = False
            try:
                chunks = self._run_once(thread, planned, statement.format, started)
                async with aclosing(chunks):
                    async for chunk in chunks:
                        has_output = True
                        yield chunk
            except PartitionUnavailable:
                spent_ms = (self._clock.monotonic() - started) * 1000
                if has_output or spent_ms > min(QUERY_RETRY_TIMEOUT_MS, self._limits.timeout_ms):
                    raise
            else:
                return
            await asyncio.sleep(backoff.next_delay_ms() / 1000)
            planned = await self._plan_after_trial(thread, statement)

    async def _plan_after_trial(self, thread: Executor, statement: Statement) -> "Planned":
        partition_count = self._tables.partition_count
        memory = self._limits.memory_bytes_max
        async with self._trial_planner.admit(statement.text):
            return await run_in_executor(thread, lambda: _plan(statement, partition_count, memory))

    async def _run_once(
        self, thread: Executor, planned: "Planned", result_format: ResultFormat, started: float
    ) -> AsyncGenerator[ResultChunk]:
        view = await self._open(planned, self._remaining_seconds(started))
        try:
            execution = _prepare(planned, view, result_format)
            async with aclosing(
                self._stream(thread, execution, self._remaining_seconds(started))
            ) as chunks:
                async for chunk in chunks:
                    yield chunk
        finally:
            self._rows_read += view.rows_read
            view.close()

    def _remaining_seconds(self, started: float) -> float:
        spent = self._clock.monotonic() - started
        return max(self._limits.timeout_ms / 1000 - spent, 0.001)

    async def _open(self, planned: "Planned", timeout_seconds: float) -> ReadView:
        """Opens the statement's read view on this node and on any other nodes involved.

        Raises:
            PartitionUnavailable: A partition has no leader, or its leader just changed.
        """
        tables, sessions = planned.partitions, planned.session_partitions
        remote: list[RemoteReadView] = []
        if self._leaders is not None:
            needed = (self._led_by_others(tables), self._led_by_others(sessions))
            remote = await open_all(self._leaders, self._tickets, needed, timeout_seconds)
        remote_partitions = frozenset[int]().union(*(view.partitions for view in remote))
        try:
            opened = await self._tables.open(
                [each for each in tables if each not in remote_partitions],
                [each for each in sessions if each not in remote_partitions],
            )
        except BaseException:  # bulkhead: after any error, the remote views must be closed
            for view in remote:
                view.close()
            raise
        registry = self._registry()
        return ReadView(
            opened.snapshots, opened.sessions, registry, self._clock, remote, opened.rules
        )

    def _led_by_others(self, partitions: list[int]) -> list[int]:
        return [each for each in partitions if not self._tables.leads(each)]

    async def _stream(
        self, thread: Executor, execution: "Execution", timeout_seconds: float
    ) -> AsyncGenerator[ResultChunk]:
        loop = asyncio.get_running_loop()
        # ``Execution.run`` bounds the queue: it waits until its chunks are consumed.
        queue: asyncio.Queue[ResultChunk | None] = asyncio.Queue()

        def deliver(chunk: ResultChunk) -> None:
            loop.call_soon_threadsafe(queue.put_nowait, chunk)

        running = asyncio.ensure_future(
            run_in_executor(thread, lambda: execution.run(timeout_seconds, deliver))
        )
        running.add_done_callback(lambda _: queue.put_nowait(None))
        self._executions.add(execution)
        try:
            while (chunk := await queue.get()) is not None:
                yield chunk
            running.result()
        finally:
            # Snapshots may only be closed when the thread has stopped reading them.
            execution.cancel()
            await asyncio.wait((running,))
            if not running.cancelled():
                # Retrieve the exception, so that asyncio doesn't log it as unhandled.
                running.exception()
            self._executions.discard(execution)

    # --- Threads --------------------------------------------------------------------------------

    async def _acquire_thread(self) -> Executor:
        if self._idle:
            return self._idle.pop()
        if len(self._threads) < QUERIES_MAX:
            thread = SingleThreadExecutor(f"query-{len(self._threads)}")
            self._threads.append(thread)
            return thread
        if len(self._waiting) >= QUERIES_WAITING_MAX:
            raise TooManyRequests(
                f"{QUERIES_WAITING_MAX} statements are already queued: retry later"
            )
        waiter: asyncio.Future[Executor] = asyncio.get_running_loop().create_future()
        self._waiting.append(waiter)
        try:
            return await waiter
        except asyncio.CancelledError:
            if waiter.done() and not waiter.cancelled():
                # A thread was handed over just before the cancellation, so pass it on.
                self._release_thread(waiter.result())
            else:
                with contextlib.suppress(ValueError):  # _release_thread removed it already
                    self._waiting.remove(waiter)
            raise

    def _release_thread(self, thread: Executor) -> None:
        while self._waiting:
            waiter = self._waiting.popleft()
            if not waiter.done():
                waiter.set_result(thread)
                return
        self._idle.append(thread)


def _load_engine() -> None:
    try:
        importlib.import_module("perdure.admin.sql.execution")
    except ImportError as error:
        is_missing = isinstance(error, ModuleNotFoundError)
        if not is_missing and (error.name or "").startswith("perdure"):
            raise  # a bug
        what = "isn't installed" if is_missing else "can't be loaded"
        raise QueryUnavailable(
            f"the query engine {what} ({error}): pip install 'perdure[server,sql]'"
        ) from error


def _plan(statement: Statement, partition_count: int, memory_bytes_max: int) -> "Planned":
    from perdure.admin.sql.execution import plan

    return plan(
        statement.text,
        partition_count,
        memory_bytes_max,
        has_payloads=statement.has_payloads,
        grants=statement.grants,
    )


def _prepare(planned: "Planned", view: ReadView, result_format: ResultFormat) -> "Execution":
    from perdure.admin.sql.execution import Execution

    return Execution(planned, view, result_format)
