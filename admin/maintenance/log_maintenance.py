"""Compares the replicas of partitions' logs, and seals open segments for operators.

A comparison reads a whole log, so it runs in the background, one at a time. Status and metrics show
the latest result of each partition. Operators start comparisons; besides, each leader compares its
logs at intervals, with pauses that keep the load low.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping

import msgspec
from msgspec.structs import replace

from perdure.admin.maintenance.unsafe_close import UnsafeCloser
from perdure.cluster.log.consistency_check import SegmentReport, Verifier, restrict_to_log
from perdure.cluster.log.log_server import LogServer
from perdure.cluster.log.log_server_rpc import query_replica
from perdure.cluster.protocol.log_messages import SealSegment
from perdure.cluster.protocol.log_types import Member, SegmentParams
from perdure.cluster.protocol.segment_chain import PartitionMeta, open_segment
from perdure.cluster.protocol.table_digests import TablesComparison
from perdure.cluster.transport.interface import Transport
from perdure.core.clock import Clock
from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.limits import VERIFY_DUE_CHECK_MS, VERIFY_PASSING_MS
from perdure.core.structured_logging import logger
from perdure.core.task_set import cancel_and_wait

log = logger("log")


class Verification(msgspec.Struct, frozen=True, kw_only=True):
    """A comparison of a log's replicas, and its result.

    ``ended_at_ms`` is None while it runs. ``failure`` says why it could not be completed.
    ``tables`` has the result for the tables, and ``tables_failure`` says why there is none. Only
    comparisons by operators include them. ``is_passing``: replicas only lack records that all
    tables have, and have not done so for long. The next trim removes such records.
    """

    partition: int
    began_at_ms: int
    ended_at_ms: int | None = None
    reports: tuple[SegmentReport, ...] = ()
    failure: str | None = None
    tables: TablesComparison | None = None
    tables_failure: str | None = None
    is_passing: bool = False

    @property
    def is_sound(self) -> bool:
        """True if the comparison was completed and has found nothing wrong."""
        has_wrong_tables = self.tables is not None and bool(self.tables.wrong)
        is_completed = self.failure is None and not has_wrong_tables
        return is_completed and all(report.is_sound for report in self.reports)

    def count(self, kind: str) -> int:
        """Counts the records of a kind: ``missing``, ``under_replicated`` or ``diverging``."""
        return sum(
            finding.upper - finding.lower
            for report in self.reports
            for finding in getattr(report, kind)
        )

    def lacks_only(self, below_lsn: int) -> bool:
        """True if nothing is wrong but that replicas lack some records below an LSN."""
        lacking = [
            finding.upper
            for report in self.reports
            for finding in (*report.missing, *report.under_replicated)
        ]
        others = [replace(each, missing=(), under_replicated=()) for each in self.reports]
        rest = replace(self, reports=tuple(others))
        return rest.is_sound and bool(lacking) and max(lacking) <= below_lsn


class SealResult(msgspec.Struct, frozen=True):
    """Replicas that were sealed, and those that didn't answer.

    ``is_ended``: the sealed replicas are a seal quorum, so the segment accepts no more records.
    """

    segment: int
    sealed: tuple[Member, ...]
    absent: tuple[Member, ...]
    is_ended: bool


CompareTables = Callable[[int], Awaitable[TablesComparison]]
"""Compares the tables of a partition's replicas. May raise PerdureError."""


class LogMaintenance:
    """Comparisons and seals started by this node.

    ``transport`` and ``compare_tables`` are None on a single node. ``durable_lsn`` returns up to
    which LSN all tables of a partition have its records on disk.
    """

    def __init__(
        self,
        server: LogServer,
        transport: Transport | None,
        clock: Clock,
        compare_tables: CompareTables | None = None,
        durable_lsn: Callable[[int], int] = lambda _partition: 0,
    ) -> None:
        self._server = server
        self._transport = transport
        self._clock = clock
        self._compare_tables = compare_tables
        self._durable_lsn = durable_lsn
        self._lacking_since: dict[int, int] = {}  # by partition, in milliseconds
        self._verifier = Verifier(server, transport)
        self._background_verifier = Verifier(server, transport, is_throttled=True)
        self.unsafe_closer = UnsafeCloser(server, transport, clock)
        self._one_at_a_time = asyncio.Lock()
        self._under_way: dict[int, asyncio.Task[None]] = {}
        self._results: dict[int, Verification] = {}

    def verify(self, partition: int, meta: PartitionMeta) -> Verification:
        """Starts to compare the replicas of a partition's log, unless that is running already."""
        if partition not in self._under_way:
            self._results[partition] = Verification(
                partition=partition, began_at_ms=self._clock.now_ms()
            )
            task = asyncio.get_running_loop().create_task(
                self._verify(partition, meta), name=f"verify.{partition}"
            )
            self._under_way[partition] = task
            task.add_done_callback(lambda _: self._under_way.pop(partition, None))
        return self._results[partition]

    def verification(self, partition: int) -> Verification | None:
        """Returns the latest comparison of the partition, which may still run."""
        return self._results.get(partition)

    def verifications(self) -> tuple[Verification, ...]:
        """Returns the latest comparison of each partition that has ended and isn't passing."""
        return tuple(
            verification
            for verification in self._results.values()
            if verification.ended_at_ms is not None and not verification.is_passing
        )

    async def seal(self, partition: int, meta: PartitionMeta) -> SealResult:
        """Makes the open segment reject further records, so that the next leader opens a new one.

        Sealing again is harmless.

        Raises:
            PartitionUnavailable: the log has no open segment.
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
        )
        return result

    async def run(self, interval_ms: int, led: Callable[[], Mapping[int, PartitionMeta]]) -> None:
        """Compares the logs of the partitions in ``led`` at this interval, until cancelled.

        A log with an absent replica is compared later: the records that it lacks are no problem.
        One whose result is passing is compared again soon.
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
        """Returns True if the comparison had a result."""
        began_at_ms = self._clock.now_ms()
        meta = led().get(partition)
        if meta is None or partition in self._under_way:
            return False
        try:
            raw_reports = await self._background_verifier.verify(partition, meta)
        except PerdureError as failure:
            log.warning("log.verify.failed", partition=partition, reason=failure)
            return False
        meta = led().get(partition)
        if meta is None or partition in self._under_way:
            return False
        reports = tuple(
            restricted
            for report in raw_reports
            if (restricted := restrict_to_log(report, meta)) is not None
        )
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
        """Cancels all comparisons that run."""
        await cancel_and_wait(*self._under_way.values())

    async def _verify(self, partition: int, meta: PartitionMeta) -> None:
        async with self._one_at_a_time:
            try:
                reports = await self._verifier.verify(partition, meta)
                verification = replace(self._results[partition], reports=tuple(reports))
            except PerdureError as failure:
                verification = replace(self._results[partition], failure=str(failure))
            if self._compare_tables is not None:
                try:
                    verification = replace(
                        verification, tables=await self._compare_tables(partition)
                    )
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
        log.error(
            "log.unsound",
            partition=partition,
            missing=verification.count("missing"),
            under_replicated=verification.count("under_replicated"),
            diverging=verification.count("diverging"),
            wrong_tables=list(verification.tables.wrong) if verification.tables is not None else [],
            failure=verification.failure,
        )

    async def _seal(self, params: SegmentParams, member: Member, epoch: int) -> bool:
        request = SealSegment(params.ref, epoch)
        response = await query_replica(self._server, self._transport, member, request)
        return (
            response is not None and response.reply is not None and response.reply.member == member
        )
