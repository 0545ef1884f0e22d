"""The read view, which holds the point-in-time data that one SQL statement reads.

A view consists of table snapshots, the in-memory state of active invocations (their sessions), the
service registry, and handles to the statement's views on other nodes.

It is created on the event loop and read from threads. Scans sleep at regular intervals so that the
event loop can acquire the GIL, and they stop when the statement is cancelled.
"""

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from heapq import merge
from itertools import islice
from typing import NamedTuple, Protocol

from perdure.admin.sql.key_ranges import Order, Range, ScanRequirements
from perdure.core.clock import Clock
from perdure.core.errors import PerdureError, QueryTooLarge
from perdure.core.ids import InvocationId
from perdure.core.limits import QUERY_SCAN_BYTES, QUERY_SCAN_ROWS
from perdure.engine.tables.keys import after_prefix
from perdure.engine.tables.partition_store import TableId
from perdure.engine.tables.ruleset import Rule
from perdure.node.invoker.session.session_statistics import SessionStatistics
from perdure.node.registry.model import Registry
from perdure.storage.kv_store import Snapshot

# Scans alternate between working and sleeping for this long, to let the event loop run.
QUERY_PAUSE_MS = 1


_MERGE_ROWS_MIN = 8


class RawRow(NamedTuple):
    """A stored row, with the table id removed from its key."""

    partition: int
    key: bytes
    value: bytes


class ScanRequest(NamedTuple):
    """The parameters of a scan to run on another node."""

    table: str
    columns: tuple[str, ...]
    filter_columns: frozenset[str]
    need: ScanRequirements
    # The serialized filter, which uses ``filter_columns``.
    condition: bytes | None
    # If false, payload columns are NULL.
    has_payloads: bool


class RemoteScan(Protocol):
    """A scan that another node runs."""

    def chunks(self) -> Iterator[bytes]:
        """Yields the scan's rows as serialized Arrow batches.

        This blocks while waiting for the other node, so it must not be called on the event loop.

        Raises:
            PerdureError: The scan failed.
        """
        ...

    def close(self) -> None:
        """Stops the scan. This method is thread-safe."""
        ...


class RemoteNode(Protocol):
    """A handle to the part of a statement's read view that is open on another node."""

    @property
    def partitions(self) -> frozenset[int]:
        """The partitions that the statement reads from this remote node."""
        ...

    def scan(self, request: ScanRequest) -> RemoteScan:
        """Starts a table scan on the remote node. This method is thread-safe."""
        ...

    def cancel(self) -> None:
        """Stops all scans. This method is thread-safe."""
        ...

    def close(self) -> None:
        """Closes the view on the remote node. This must be called on the event loop."""
        ...


class ReadView:
    """The point-in-time data that one SQL statement reads, with methods for lookups and scans.

    Those methods read this node's partitions only. Others are reached through ``remote_nodes``.
    """

    def __init__(
        self,
        snapshots: Mapping[int, Snapshot],
        sessions: Mapping[InvocationId, SessionStatistics],
        registry: Registry,
        clock: Clock,
        remote_nodes: Sequence[RemoteNode] = (),
        rules: Mapping[str, Rule] | None = None,
    ) -> None:
        self.sessions = sessions
        self.rules = rules or {}
        self.registry = registry
        self.remote_nodes = remote_nodes
        self.partitions = frozenset(snapshots)
        # Counts only the rows read from this node's tables.
        self.rows_read = 0
        # The error that aborted a scan, saved here because DataFusion discards its type.
        self.failure: PerdureError | None = None
        self._snapshots = snapshots
        self.opened_at_ms = clock.now_ms()
        self._clock = clock
        self._cancelled = threading.Event()
        self._worked_since = clock.monotonic()

    def get(self, partition: int, table: TableId, key: bytes) -> bytes | None:
        """Returns the value stored under ``key`` in a partition's table, or None."""
        self.rows_read += 1
        return self._snapshots[partition].get(bytes([table]) + key)

    def scan(
        self, ranges: Sequence[Range], matches: Callable[[bytes], object] | None = None
    ) -> Iterator[list[RawRow]]:
        """Yields the rows of each range, in batches of bounded size.

        If ``matches`` is given, the rows whose stored value it rejects are left out.
        """
        for partition, start, upper in ranges:
            lower = start
            while True:
                self.pause()
                rows = self._snapshots[partition].scan(
                    lower, upper, QUERY_SCAN_ROWS, QUERY_SCAN_BYTES
                )
                if not rows:
                    break
                self.rows_read += len(rows)
                chosen = rows if matches is None else [row for row in rows if matches(row[1])]
                yield [RawRow(partition, key[1:], value) for key, value in chosen]
                lower = rows[-1][0] + b"\x00"

    def first_key(self, partition: int, lower: bytes, upper: bytes) -> bytes | None:
        """Returns the first key in ``[lower, upper)``, including its table id, or None."""
        self.pause()
        rows = self._snapshots[partition].scan(lower, upper, 1, QUERY_SCAN_BYTES)
        self.rows_read += len(rows)
        return rows[0][0] if rows else None

    def distinct_prefixes(
        self, ranges: Sequence[Range], suffix_bytes: int, limit: int
    ) -> list[tuple[int, bytes]] | None:
        """Returns the distinct ``(partition, prefix)`` pairs in ``ranges``.

        A prefix is a key without its last ``suffix_bytes`` bytes. Returns None if there are more
        than ``limit`` pairs.
        """
        prefixes: list[tuple[int, bytes]] = []
        for partition, start, upper in ranges:
            lower = start
            while lower < upper:
                self.pause()
                first = self._snapshots[partition].scan(lower, upper, 1, QUERY_SCAN_BYTES)
                if not first:
                    break
                self.rows_read += 1
                if len(prefixes) == limit:
                    return None
                prefix = first[0][0][:-suffix_bytes]
                prefixes.append((partition, prefix))
                lower = after_prefix(prefix)
        return prefixes

    def merge(
        self, ranges: Sequence[Range], suffix_bytes: int, order: Order
    ) -> Iterator[list[RawRow]]:
        """Yields the rows of all ranges, sorted by the last ``suffix_bytes`` of their keys.

        Each range must already be in that order. Batches start small and grow, because a statement
        with a limit often stops early.
        """
        count = max(order.limit // max(len(ranges), 1), _MERGE_ROWS_MIN)
        runs = [self._run(each, order.is_descending, count) for each in ranges]
        rows = merge(*runs, key=lambda raw: raw.key[-suffix_bytes:], reverse=order.is_descending)
        # Read one row past the limit, to detect a tie with the last row's timestamp.
        count = min(max(order.limit + 1, _MERGE_ROWS_MIN), QUERY_SCAN_ROWS)
        while batch := list(islice(rows, count)):
            yield batch
            count = min(2 * count, QUERY_SCAN_ROWS)

    def _run(self, range_: Range, is_descending: bool, count: int) -> Iterator[RawRow]:
        """Yields the rows in a range of an index, in ascending or descending key order.

        The first read fetches ``count`` rows, and each later read twice as many as the one before,
        up to ``QUERY_SCAN_ROWS``.
        """
        partition, lower, upper = range_
        snapshot = self._snapshots[partition]
        scan = snapshot.scan_back if is_descending else snapshot.scan
        while True:
            self.pause()
            count = min(count, QUERY_SCAN_ROWS)
            rows = scan(lower, upper, count, QUERY_SCAN_BYTES)
            self.rows_read += len(rows)
            for key, value in rows:
                yield RawRow(partition, key[1:], value)
            if len(rows) < count:
                return  # Index rows are too small to hit the byte limit, so this is the end.
            if is_descending:
                upper = rows[-1][0]
            else:
                lower = rows[-1][0] + b"\x00"
            count *= 2

    def pause(self) -> None:
        """Checks for cancellation, and periodically sleeps so that the event loop can run.

        It sleeps only if ``QUERY_PAUSE_MS`` has passed since the last sleep.

        Raises:
            QueryTooLarge: The statement was cancelled.
        """
        if self._clock.monotonic() - self._worked_since > QUERY_PAUSE_MS / 1000:
            self._cancelled.wait(QUERY_PAUSE_MS / 1000)
            self._worked_since = self._clock.monotonic()
        if self._cancelled.is_set():
            raise QueryTooLarge("the statement was cancelled")

    def cancel(self) -> None:
        """Stops all scans. This method is thread-safe."""
        self._cancelled.set()
        for other in self.remote_nodes:
            other.cancel()

    def close(self) -> None:
        """Cancels all scans and closes the local and remote snapshots."""
        self.cancel()
        for other in self.remote_nodes:
            other.close()
        for snapshot in self._snapshots.values():
            snapshot.close()
