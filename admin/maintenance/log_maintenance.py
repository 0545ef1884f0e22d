"""Verifies logs by comparing their replicas, and seals open segments on request.

A verification reads a whole log, so it runs in the background. Those that operators request run one
at a time. Each leader also verifies its logs periodically, pausing between reads to limit the load.
The status and metrics show the latest result for each partition.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial

import msgspec
from msgspec.structs import replace

from perdure.admin.maintenance.unsafe_close import UnsafeCloser
from perdure.admin.problems.verification import Stage, Verification
from perdure.cluster.log.consistency_check import SegmentReport, Verifier, restrict_to_log
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.log_server_rpc import query_replica
from perdure.cluster.protocol.log_messages import SealSegment
from perdure.cluster.protocol.log_types import Member, SegmentParams
from perdure.cluster.protocol.node_names import names_of
from perdure.cluster.protocol.segment_chain import PartitionMeta, open_segment
from perdure.cluster.protocol.table_digests import TablesComparison
from perdure.cluster.transport.interface import Transport
from perdure.core.clock import Clock
from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.limits import VERIFY_DUE_CHECK_MS, VERIFY_PASSING_MS
from perdure.core.structured_logging import logger
from perdure.core.task_set import cancel_and_wait

log = logger("log")


class SealResult(msgspec.Struct, frozen=True):
    """The outcome of sealing a log segment, which tells its replicas to stop accepting writes.

    ``sealed`` lists the replicas that confirmed the seal, and ``absent`` lists the rest.
    """

    segment: int
    sealed: tuple[Member, ...]
    absent: tuple[Member, ...]
    # True if the sealed replicas form a seal quorum, so the segment accepts no more records.
    is_ended: bool


CompareTables = Callable[[int, Callable[[int, bool], None]], Awaitable[TablesComparison]]
"""Compares a partition's tables, and reports its progress. May raise PerdureError."""

ReloadMeta = Callable[[], Awaitable[PartitionMeta]]
"""Returns a partition's current metadata. May raise PerdureError."""


class LogMaintenance:
    """Checks that the replicas of a log agree, and seals log segments at an operator's request.

    ``transport`` and ``compare_tables`` are None on a single node. ``durable_lsn`` returns the
    highest LSN that all of a partition's replicas have flushed to their tables. ``is_lost`` returns
    whether a disk is permanently lost.
    """

    def __init__(
        self,
        server: LogServer,
        transport: Transport | None,
        clock: Clock,
        compare_tables: CompareTables | None = None,
        durable_lsn: Callable[[int], int] = lambda _partition: 0,
        is_lost: Callable[[Member], bool] = lambda _member: False,
    ) -> None:
        self._server = server
        self._transport = transport
        self._clock = clock
        self._compare_tables = compare_tables
        self._durable_lsn = durable_lsn
        self._is_lost = is_lost
        self._lacking_since: dict[int, int] = {}  # by partition, in milliseconds
        self._verifier = Verifier(server, transport)
        self._background_verifier = Verifier(server, transport, is_throttled=True)
        self.unsafe_closer = UnsafeCloser(server, transport, clock)
        self._one_at_a_time = asyncio.Lock()
        self._under_way: dict[int, asyncio.Task[None]] = {}
        self._results: dict[int, Verification] = {}

    def verify(self, partition: int, meta: PartitionMeta, reload: ReloadMeta) -> Verification:
        """Starts verifying a partition's log in the background, and returns the current status.

        If an earlier request for this partition is still in progress, no new verification starts.
        """
        if partition not in self._under_way:
            self._results[partition] = Verification(
                partition=partition, began_at_ms=self._clock.now_ms()
            )
            task = asyncio.get_running_loop().create_task(
                self._verify(partition, meta, reload), name=f"verify.{partition}"
            )
            self._under_way[partition] = task
            task.add_done_callback(lambda _: self._under_way.pop(partition, None))
        return self._results[partition]

    def verification(self, partition: int) -> Verification | None:
        """Returns a partition's latest verification, which may still be running."""
        return self._results.get(partition)

    def verifications(self) -> tuple[Verification, ...]:
        """Returns the latest verification of each partition's log.

        A verification is omitted if it is still running, or if the next trim will resolve the
        problem that it found.
        """
        return tuple(
            verification
            for verification in self._results.values()
            if verification.ended_at_ms is not None and not verification.is_passing
        )

    async def seal(self, partition: int, meta: PartitionMeta) -> SealResult:
        """Seals the open segment, so that the next leader has to open a new one.

        This operation is idempotent.

        Raises:
            PartitionUnavailable: The log has no open segment.
        """
        opened = open_segment(meta)
        if opened is None:
            raise PartitionUnavailable(f"partition {partition} has no open segment")
        params = opened.params(partition)
        responses = await asyncio.gather(
            *(self._seal(params, member, meta.epoch) for member in params.nodeset)
        )
        sealed = tuple(
            m for m, is_sealed in zip(params.nodeset, responses, strict=True) if is_sealed
        )
        result = SealResult(
            opened.index,
            sealed,
            tuple(member for member in params.nodeset if member not in sealed),
            opened.rule.is_seal_quorum([member.node for member in sealed]),
        )
        log.info(
            "log.segment.sealed",
            partition=partition,
            segment=opened.index,
            nodes=[member.node for member in result.sealed],
            node_names=names_of(member.node for member in result.sealed),
        )
        return result

    async def run(self, interval_ms: int, led: Callable[[], Mapping[int, PartitionMeta]]) -> None:
        """Periodically verifies the logs of the partitions that this node leads, until cancelled.

        ``led`` returns those partitions. If a replica is unreachable, its records appear to be
        missing. The result is then discarded, unless it also shows that replicas disagree about a
        record.

        A log is normally verified every ``interval_ms``. It is verified again sooner if the result
        was discarded, or if the problem that was found is probably transient.
        """
        compared: dict[int, float] = {}
        while True:
            await asyncio.sleep(min(interval_ms, VERIFY_DUE_CHECK_MS) / 1000)
            for partition in sorted(led()):
                latest = compared.get(partition)
                now = self._clock.monotonic()
                is_due = latest is None or now - latest >= interval_ms / 1000
                known = self._results.get(partition)
                is_passing = known is not None and known.is_passing
                if (is_due or is_passing) and await self._compare_in_background(partition, led):
                    compared[partition] = self._clock.monotonic()

    async def _compare_in_background(
        self, partition: int, led: Callable[[], Mapping[int, PartitionMeta]]
    ) -> bool:
        """Verifies a partition's log, pausing between reads to limit the load.

        Returns True if a result was recorded, and False if the verification was skipped, couldn't
        be completed or was inconclusive.
        """
        began_at_ms = self._clock.now_ms()
        meta = led().get(partition)
        if meta is None or partition in self._under_way:
            return False
        try:
            raw_reports = await self._background_verifier.verify(partition, meta)
        except PerdureError as failure:
            log.warning("log.verify.failed", partition=partition, reason=failure)
            return False
        # Leadership may have moved, or the log may have been trimmed, while it was being read.
        meta = led().get(partition)
        if meta is None or partition in self._under_way:
            return False
        reports = _without_trimmed(raw_reports, meta)
        if any(report.absent for report in reports) and not any(r.diverging for r in reports):
            return False
        self._record(
            Verification(
                partition=partition,
                began_at_ms=began_at_ms,
                ended_at_ms=self._clock.now_ms(),
                reports=reports,
            )
        )
        return True

    async def aclose(self) -> None:
        """Cancels the verifications started by ``verify``, and waits for them to stop."""
        await cancel_and_wait(*self._under_way.values())

    async def _verify(self, partition: int, meta: PartitionMeta, reload: ReloadMeta) -> None:
        verification = requested = self._results[partition]

        def show(stage: Stage, percent: int) -> None:
            self._results[partition] = replace(requested, stage=stage, percent=percent)

        def show_tables(percent: int, is_recheck: bool) -> None:
            show("recheck" if is_recheck else "tables", percent)

        async with self._one_at_a_time:
            try:
                reports = await self._verifier.verify(partition, meta, partial(show, "log"))
                verification = replace(verification, reports=tuple(reports))
                if not all(report.is_sound for report in reports):
                    remaining = _without_trimmed(reports, await reload())
                    verification = replace(verification, reports=remaining)
            except PerdureError as failure:
                verification = replace(verification, failure=str(failure))
            absent = (member for report in verification.reports for member in report.absent)
            unreached = frozenset(member.node for member in absent if not self._is_lost(member))
            verification = replace(verification, unreached=unreached)
            if self._compare_tables is not None:
                show("tables", 0)
                try:
                    tables = await self._compare_tables(partition, show_tables)
                    verification = replace(verification, tables=tables)
                except PerdureError as failure:
                    verification = replace(verification, tables_failure=failure.message)
        self._record(replace(verification, ended_at_ms=self._clock.now_ms()))

    def _record(self, verification: Verification) -> None:
        partition = verification.partition
        if verification.lacks_only(self._durable_lsn(partition) + 1):
            since = self._lacking_since.setdefault(partition, verification.began_at_ms)
            is_passing = self._clock.now_ms() - since < VERIFY_PASSING_MS
            verification = replace(verification, is_passing=is_passing)
        else:
            self._lacking_since.pop(partition, None)
        self._results[partition] = verification
        if verification.is_sound:
            log.info("log.verified", partition=partition)
            return
        if verification.is_passing:
            log.info("log.lacking", partition=partition, missing=verification.count("missing"))
            return
        tables = verification.tables
        log.error(
            "log.unsound",
            partition=partition,
            missing=verification.count("missing"),
            under_replicated=verification.count("under_replicated"),
            diverging=verification.count("diverging"),
            wrong_tables=sorted({*tables.wrong, *tables.replaced}) if tables is not None else [],
            failure=verification.failure,
        )

    async def _seal(self, params: SegmentParams, member: Member, epoch: int) -> bool:
        request = SealSegment(params.ref, epoch)
        response = await query_replica(self._server, self._transport, member, request)
        return (
            response is not None and response.reply is not None and response.reply.member == member
        )


def _without_trimmed(
    reports: list[SegmentReport], meta: PartitionMeta
) -> tuple[SegmentReport, ...]:
    """Discards the findings about records that were trimmed while the log was being read."""
    restricted = (restrict_to_log(report, meta) for report in reports)
    return tuple(report for report in restricted if report is not None)
