"""A node's audit log, which records what callers do through the admin API.

A request may change something only after its audit line is synced to disk. Reads and rejected
requests are logged in the background, and repeats are coalesced.

The last line's number and digest form the *head* of the hash chain. Shortly after each write, the
head is published to the metadata store and the server log. A truncated audit log no longer contains
the published head, so even truncation on a stopped node is detectable.
"""

import asyncio
from collections.abc import Callable, Container
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from typing import TypeVar

import msgspec
from msgspec.structs import replace

from perdure.access.audit import AuditedRequest, Event, Head, Sealed
from perdure.access.audit_aggregation import RepeatedEvents
from perdure.access.audit_file import AuditFiles
from perdure.cluster.metadata.register_store import MetadataStore, Versioned
from perdure.core.clock import Clock
from perdure.core.errors import AuditUnwritable, DiskFull, MetadataUnavailable
from perdure.core.executor import Executor, run_in_executor
from perdure.core.structured_logging import logger
from perdure.storage.disk import is_disk_failure

log = logger("audit")

# The delay before the head is published, so that one update covers a burst of lines.
AUDIT_PUBLISH_MS = 200
# How often an otherwise idle log checks for coalesced events to write.
AUDIT_AGGREGATION_MS = 60_000
# How long writes may keep failing, other than for lack of space, before the node stops. Retrying is
# safe, because the end of the file is written again, but the node can't be administered meanwhile.
AUDIT_FAILING_MS = 10_000
# The timeout for publishing the head at shutdown.
AUDIT_CLOSE_MS = 1_000
# Repeated rejections and reads are coalesced over these intervals.
AUDIT_REJECTION_MS = 60_000
AUDIT_READ_MS = 3_600_000
# The maximum number of distinct kinds of rejection, or of read, that are tracked at a time.
AUDIT_KINDS_MAX = 1_000


T = TypeVar("T")
Batch = list[tuple[Event, "asyncio.Future[int] | None"]]

_DISCONNECTED = 499  # the status that proxies log when a client disconnects before the response


class AuditStatistics(msgspec.Struct, frozen=True):
    """Counts of written audit lines and failed event writes since startup."""

    lines: int = 0
    failures: int = 0


class AuditLog:
    """Writes audit events to disk without blocking the event loop.

    A background thread writes the queued events in order, and syncs once per batch. ``on_failure``
    is called if the disk keeps failing, or fails during a redaction.
    """

    def __init__(
        self,
        files: AuditFiles,
        threads: tuple[Executor, Executor],
        clock: Clock,
        register: "HeadRegister",
        on_failure: Callable[[OSError], None],
    ) -> None:
        self._files = files
        self._writer, self._reader = threads
        self._clock = clock
        self._register = register
        self._on_failure = on_failure
        self._failing_since: float | None = None
        self._head = self._published = files.head
        self._waiting: list[tuple[Event, asyncio.Future[int] | None]] = []
        self._is_closed = False
        self._is_idle = asyncio.Event()
        self._is_idle.set()
        self._has_grown = asyncio.Event()
        self._has_finished_batch = asyncio.Event()
        self._rejections = RepeatedEvents[Event](AUDIT_REJECTION_MS, AUDIT_KINDS_MAX)
        self._reads = RepeatedEvents[Event](AUDIT_READ_MS, AUDIT_KINDS_MAX)
        self._event_count = self._line_count = self._failure_count = 0
        self.problem = ""
        """The reason why the last write failed, or an empty string if it succeeded."""
        self.publish_problem = ""
        """The reason why publishing the head last failed, or an empty string after a success."""

    @property
    def folder(self) -> Path:
        return self._files.folder

    def statistics(self) -> AuditStatistics:
        return AuditStatistics(self._line_count, self._failure_count)

    # --- Recording ------------------------------------------------------------------------------

    async def begin(self, audited: AuditedRequest) -> int:
        """Durably records that a request is about to make a change.

        Returns the line's sequence number once the line is on disk. Pass that number to ``end``.

        Raises:
            AuditUnwritable: The line can't be written, so the change must not be made.
        """
        if self._is_closed:
            raise AuditUnwritable("the node is stopping: retry later, or use another node")
        written: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self._append(self._event(audited), written)
        return await written

    def end(self, audited: AuditedRequest, number: int, status: int | None) -> None:
        """Records the outcome of a request.

        ``number`` is the sequence number that ``begin`` returned. ``status`` is the HTTP status, or
        None if the client disconnected before the response.
        """
        outcome = _DISCONNECTED if status is None else status
        self._append(replace(self._event(audited), of=number, outcome=outcome))

    def note(self, audited: AuditedRequest, status: int) -> None:
        """Records a completed request, such as a sign-in, without waiting for the disk."""
        self._append(replace(self._event(audited), outcome=status))

    def reject(self, audited: AuditedRequest, status: int) -> None:
        """Records a rejected request.

        Repeats with the same caller, address and reason are coalesced into one line per minute.
        """
        event = replace(self._event(audited), outcome=status)
        kind = (audited.caller, audited.source, audited.subject)
        if self._rejections.is_first(kind, event, event.at_ms):
            self._append(event)

    def read(self, audited: AuditedRequest) -> None:
        """Records a read of payloads or state. Identical reads share one line per hour."""
        event = self._event(audited)
        if self._reads.is_first(
            (audited.caller, audited.operation, audited.subject), event, event.at_ms
        ):
            self._append(event)

    async def redact(self, erased: Container[str]) -> int:
        """Redacts the given object keys and label values from the whole log.

        ``erased`` must contain their ``shown_forms``. Returns the number of changed lines.

        Raises:
            AuditUnwritable: Redaction failed, and some lines may still contain the values.
        """
        await self._is_idle.wait()
        job = partial(self._files.redact, erased, self._clock.now_ms())
        try:
            return await run_in_executor(self._writer, job)
        except OSError as error:
            if is_disk_failure(error):  # A retry can't tell whether a redacted file is durable.
                self._on_failure(error)
            raise AuditUnwritable(f"the audit log can't be redacted: {error}") from error

    # --- Reading --------------------------------------------------------------------------------

    async def run_reader(self, job: Callable[[], T]) -> T:
        """Runs a blocking read on a separate thread, so that audit writes aren't delayed.

        The read first waits for the events that are already queued. Otherwise it could miss the
        outcome of a request that has been answered.
        """
        queued = self._event_count
        while self._line_count + self._failure_count < queued:
            self._has_finished_batch.clear()
            await self._has_finished_batch.wait()
        return await run_in_executor(self._reader, job)

    @property
    def head(self) -> Head:
        """The sequence number and digest of the last event written.

        Until the first write, this is the head that was published before the node started.
        """
        return self._head

    # --- Publishing and closing -----------------------------------------------------------------

    async def run(self) -> None:
        """Performs background maintenance until the log is closed.

        Each round writes the counts of repeated events, and publishes the head of the hash chain if
        there are new lines. After a failed write, each round also checks whether the disk has
        recovered.
        """
        while not self._is_closed:
            pause_ms = AUDIT_AGGREGATION_MS if self._failing_since is None else AUDIT_FAILING_MS
            with suppress(TimeoutError):
                async with asyncio.timeout(pause_ms / 1000):
                    await self._has_grown.wait()
            await asyncio.sleep(AUDIT_PUBLISH_MS / 1000)
            self._has_grown.clear()
            self._write_aggregated()
            if self.problem and self._is_idle.is_set():
                self._write([])  # check whether the disk has recovered
            await self._publish_head()

    async def aclose(self) -> None:
        """Flushes pending events, publishes the head and closes the files."""
        self._write_aggregated(is_last=True)
        self._is_closed = True
        await self._is_idle.wait()
        with suppress(TimeoutError):
            async with asyncio.timeout(AUDIT_CLOSE_MS / 1000):
                await self._publish_head()
        self._writer.close()
        self._reader.close()
        self._files.close()

    # --- Private --------------------------------------------------------------------------------

    def _event(self, audited: AuditedRequest) -> Event:
        return Event(at_ms=self._clock.now_ms(), audited=audited)

    def _write_aggregated(self, *, is_last: bool = False) -> None:
        for aggregated in (self._rejections, self._reads):
            for event, count in aggregated.take_due(inf if is_last else self._clock.now_ms()):
                self._append(replace(event, times=count))

    async def _publish_head(self) -> None:
        if (head := self._head) == self._published:
            return
        log.info("audit.published", seq=head.seq, digest=head.digest)
        try:
            if await self._register.write(head):
                self._published, self.publish_problem = head, ""
        except (MetadataUnavailable, DiskFull, OSError) as error:  # ``run`` retries
            self.publish_problem = str(error)

    def _append(self, event: Event, written: "asyncio.Future[int] | None" = None) -> None:
        if self._is_closed:
            return
        self._waiting.append((event, written))
        self._event_count += 1
        if self._is_idle.is_set():
            self._write_waiting()

    def _write_waiting(self) -> None:
        """Hands all queued events to the writer thread, or marks the log idle if there are none."""
        self._has_finished_batch.set()
        batch, self._waiting = self._waiting, []
        if not batch:
            self._is_idle.set()
            return
        self._write(batch)

    def _write(self, batch: Batch) -> None:
        self._is_idle.clear()
        self._writer.submit(
            partial(self._files.append, [event for event, _ in batch]),
            partial(self._on_written, batch),
            partial(self._on_failed, batch),
        )

    def _on_written(self, batch: Batch, lines: list[Sealed]) -> None:
        self.problem, self._failing_since = "", None
        self._line_count += len(lines)
        if lines:
            self._head = lines[-1].head
            self._has_grown.set()
        for (_, written), line in zip(batch, lines, strict=True):
            if written is not None and not written.done():
                written.set_result(line.head.seq)
        self._write_waiting()

    def _on_failed(self, batch: Batch, failure: BaseException) -> None:
        self.problem = str(failure)
        self._failure_count += len(batch)
        if batch:
            log.error("audit.failed", reason=failure, events=len(batch))
        for _, written in batch:
            if written is not None and not written.done():
                written.set_exception(
                    AuditUnwritable(
                        f"nothing was changed, because the audit log can't be written ({failure}): "
                        "free some space, or check the disk"
                    )
                )
        if not isinstance(failure, OSError) or not is_disk_failure(failure):
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = self._clock.monotonic()
            self._has_grown.set()  # wakes ``run``, which retries
        elif self._clock.monotonic() - self._failing_since >= AUDIT_FAILING_MS / 1000:
            self._on_failure(failure)
        self._write_waiting()


class HeadRegister:
    """Stores the head of a node's audit log in the metadata store.

    The head is the last line's number and digest. The key is ``audit/<node>``, which no other node
    writes.
    """

    def __init__(self, metadata: MetadataStore, node: str) -> None:
        self._metadata = metadata
        self._key = f"audit/{node}"

    async def read(self) -> Head:
        """Returns the most recently published head, or an empty ``Head`` if there is none.

        Raises:
            MetadataUnavailable: The register can't be read.
        """
        known = await self._metadata.get(self._key)
        return msgspec.json.decode(known.value, type=Head) if known is not None else Head()

    async def write(self, head: Head) -> bool:
        """Publishes the head, and returns whether the write is known to have succeeded.

        Raises:
            MetadataUnavailable: The register can't be written.
        """
        known = await self._metadata.get(self._key)
        version = known.version if known is not None else None
        outcome = await self._metadata.cas(self._key, version, msgspec.json.encode(head))
        return isinstance(outcome, Versioned)
