"""The snapshot scheduler, which takes snapshots when they are due or an operator requests one.

Snapshots are taken as a *set*: every partition at the same moment, plus the metadata. One set is
enough to restore everything. In a cluster, one node coordinates the others
(``ClusterSnapshots``). Object store failures are logged, counted and retried, and never affect
the partitions.

The destination is in one of four states:

- Unknown: it hasn't been reached yet.
- Unusable: it rejects requests, or belongs to another cluster. No snapshots are taken.
- Unsound: it failed the self-test. Snapshots are taken, but don't allow the log to be trimmed.
- Sound: snapshots allow the log to be trimmed.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import (
    ErasedDataPinned,
    ObjectStoreRefused,
    ObjectStoreUnavailable,
    PerdureError,
    SnapshotDamaged,
    SnapshotForeign,
    SnapshotsUnavailable,
    Unreachable,
)
from perdure.core.invariant import invariant
from perdure.core.structured_logging import logger
from perdure.core.task_set import cancel_and_wait
from perdure.node.partition.processor import Processor
from perdure.node.snapshots.continuous.backup_health import BackupHealth, BackupHealthPorts
from perdure.node.snapshots.continuous.backup_queue import Cut
from perdure.node.snapshots.continuous.continuous_backup import ContinuousBackup
from perdure.node.snapshots.destination.key_rotation import reencrypt_documents
from perdure.node.snapshots.formats.increment_format import LOG_PREFIX
from perdure.node.snapshots.formats.log_tail import find_end, list_increments_from
from perdure.node.snapshots.formats.saved_registers import (
    ReadRegisters,
    is_worth_saving,
    registers_to_save,
)
from perdure.node.snapshots.formats.snapshot_files import list_set_names, read_set
from perdure.node.snapshots.formats.snapshot_format import (
    Predecessor,
    SavedRegisters,
    SetMember,
    SnapshotSet,
    latest_key,
    pin_of,
)
from perdure.node.snapshots.policy import (
    RECENT_SETS_MIN,
    Progress,
    Series,
    SnapshotPolicy,
    is_due,
    newest_sets,
    series_of,
)
from perdure.node.snapshots.pruning.increment_pruning import (
    PruningCursor,
    delete_increments,
    find_old_increments,
    has_erased_data,
    list_increments,
)
from perdure.node.snapshots.pruning.retention import OldSets
from perdure.node.snapshots.set_lag import SetLag
from perdure.node.snapshots.sets.consistent_cut import take_cut
from perdure.node.snapshots.sets.pin_keeper import PinKeeper
from perdure.node.snapshots.sets.writer import BUSY, SnapshotWriter, discard_images, pinned_by
from perdure.node.snapshots.status import PeriodicStatistics, SnapshotStatistics

if TYPE_CHECKING:  # Only clusters load these modules.
    from perdure.node.snapshots.continuous.cluster_backup import ClusterBackup
    from perdure.node.snapshots.sets.cluster_snapshot import ClusterSnapshots, Freeze
    from perdure.node.snapshots.sets.recovered_generation import RecoveredGeneration

log = logger("snapshots")

# How often a node checks whether a snapshot is due.
SNAPSHOT_CHECK_MS = 1_000
# The first set waits this long after all partitions have started. New partitions are still raising
# their apply version, and a set from before that would be pinned as if for an upgrade.
SNAPSHOT_FIRST_MS = 3_000
# How often a node checks for sets that other nodes have taken.
SNAPSHOT_SETS_READ_MS = 60_000
# How often a node looks for changed registers, which count towards its lag.
SNAPSHOT_REGISTERS_READ_MS = 60_000
# How long a requested set waits for one that another node is taking.
SNAPSHOT_BUSY_WAIT_MS = 15_000
# A new set normally displaces the oldest one, and perhaps one whose pin has ended.
ROUTINE_DELETIONS_MAX = 2
# Retry delay after a failed snapshot.
OBJECT_STORE_RETRY_MS = 30_000
# How often to test the store's conditional writes, which some stores silently ignore.
OBJECT_STORE_TEST_MS = 24 * 3_600_000


class SnapshotSchedulerPorts(msgspec.Struct, frozen=True, kw_only=True):
    """The scheduler's dependencies."""

    writer: SnapshotWriter
    # Returns the processors of the partitions that this node currently leads.
    processors: Callable[[], Sequence[Processor]]
    # Returns all metadata registers.
    read_registers: ReadRegisters
    # Appends a record to every partition, so that idle ones get a new snapshot too.
    touch_partitions: Callable[[], Awaitable[None]]
    clock: Clock
    entropy: Entropy
    # These three are None on a single node.
    generation: "RecoveredGeneration | None" = None
    coordinator: "ClusterSnapshots | None" = None
    cluster_backup: "ClusterBackup | None" = None
    # None in a cluster, or if continuous backup is turned off.
    backup: ContinuousBackup | None = None


class SnapshotScheduler:
    """Takes a node's periodic and on-demand snapshots, and deletes old ones.

    ``destination`` names the object store in logs and status reports, and has no other use.
    """

    def __init__(
        self, ports: SnapshotSchedulerPorts, policy: SnapshotPolicy, destination: str
    ) -> None:
        self.destination = destination
        # All existing sets, including pinned ones, newest first.
        self.sets: list[SnapshotSet] = []
        # True while the destination belongs to another cluster, or to a copy of this node.
        self.has_conflict = False
        self._ports = ports
        self._writer = ports.writer
        self._backup = ports.backup or ports.cluster_backup
        self._repository = ports.writer.ports.repository
        self.pins = PinKeeper(self._repository, ports.clock)
        self._blocked: tuple[dict[int, int], list[str]] | None = None  # an erasure and its blockers
        self._policy = policy
        self._applied_at_start: dict[int, int] = {}
        self._started_at = self._taken_at = ports.clock.monotonic()
        self._tested_at: float | None = None
        self._sets_read_at = self._registers_read_at = self._incomplete_at = self._started_at
        self._attempted_ms = 0  # the timestamp of the last set that this process began
        self._last_saved: str | None = None  # the name of the last set that this process saved
        self._is_collection_due = self._is_pruning_due = False
        self._cursor = PruningCursor(ports.clock)
        health_ports = BackupHealthPorts(
            repository=self._repository,
            backup=self._backup,
            newest=lambda: self._newest,
            check_destination=self._check_destination,
            touch_partitions=ports.touch_partitions,
            clock=ports.clock,
        )
        self._health = BackupHealth(health_ports, destination)
        self._lag = SetLag(ports.clock.now_ms())
        self._registers_compared_at = self._started_at
        self._is_sound: bool | None = None
        self._fault: str | None = None
        self._failures = 0
        self._last_failure: str | None = None
        self._sets_taken = 0
        self._is_scheduling = False  # A read-only copy never calls ``run``.
        self._lock = asyncio.Lock()
        self._requests: set[asyncio.Task[SnapshotSet]] = set()
        self._is_closed = False

    # --- Public interface -----------------------------------------------------------------------

    async def run(self) -> None:
        """Takes snapshots when they are due, until cancelled."""
        self._is_scheduling = True
        if self._ports.backup is None:
            await asyncio.sleep(self._ports.entropy.jitter(SNAPSHOT_CHECK_MS) / 1000)
        while True:
            pause_ms = SNAPSHOT_CHECK_MS
            try:
                await self._observe_lag()
                await self._take_due()
                if self._is_pruning_due:
                    await self._prune_increments()
            except PerdureError as error:
                self._note_failure(error)
                pause_ms = OBJECT_STORE_RETRY_MS
            except Exception as error:  # bulkhead: a bug in snapshots must not stop the partitions
                log.error("snapshots.broken", cause=error)
                self._failures += 1
                self._last_failure = repr(error)
                pause_ms = OBJECT_STORE_RETRY_MS
            for _ in range(pause_ms // SNAPSHOT_CHECK_MS):
                await asyncio.sleep(SNAPSHOT_CHECK_MS / 1000)
                if self._writer.is_generation_outdated():  # No node can take a set until then.
                    break

    async def read_newest(self) -> SnapshotSet | None:
        """Reads the newest set, with the LSNs and the time that its increments reach.

        Raises ``PerdureError`` if that fails.
        """
        sets = await self._repository.sets()
        return await self._repository.call(partial(find_end, document=sets[0])) if sets else None

    async def create(self) -> SnapshotSet:
        """Takes a snapshot set on demand.

        If this scheduler is already taking a set, the request waits for that set to finish.
        Cancelling the calling task doesn't cancel the request.

        Raises:
            PerdureError: The set couldn't be taken.
        """
        return await self._request(self._create_anywhere())

    async def create_for_peer(self) -> SnapshotSet:
        """Takes a set that another node has requested. Raises like ``create``."""
        if self._is_closed:
            raise Unreachable("this node is stopping")
        return await self._request(self._create())

    async def _request(self, work: Awaitable[SnapshotSet]) -> SnapshotSet:
        task = asyncio.ensure_future(work)
        self._requests.add(task)
        task.add_done_callback(self._on_created)
        return await asyncio.shield(task)

    async def ensure_chain(self) -> None:
        """Takes the set that continuous backup needs, if it is missing or has lost objects.

        This keeps retrying while the object store is unavailable, so call it with a timeout. A
        failure is logged.
        """
        await self._health.check_chain()
        if self._needs_chain:
            log.info("snapshots.backup.finishing", destination=self.destination)
        while self._needs_chain:
            async with self._lock:
                try:
                    await self._prepare()
                    if self._needs_chain:
                        await self._take("chain")
                except PerdureError as error:
                    self._note_failure(error)
                    if not isinstance(error, ObjectStoreUnavailable):
                        return
                    await asyncio.sleep(SNAPSHOT_CHECK_MS / 1000)

    @property
    def retain(self) -> int:
        """The number of snapshot sets to retain."""
        return self._repository.retain

    async def delete_before(self, lsns: Mapping[int, int]) -> bool:
        """Deletes superseded snapshots that contain erased data.

        ``lsns`` maps each partition to the LSN before which data was erased. Automatic pins on the
        affected sets are released, but manual pins are respected. Returns True once the destination
        is free of the erased data.

        Raises:
            ErasedDataPinned: The erased data remains only in manually pinned sets.
            PerdureError: The object store is unusable.
        """
        pinned = await self.pins.holding_erased(lsns)
        if self._blocked != (lsns, pinned):  # a pin may stay for months: don't repeat the work
            is_inherited = await self._repository.is_inherited(lsns)
            if not (is_inherited or await self._scrub_own_generation(lsns, bool(pinned))):
                return False
            # Older generations go last, once a set without the erased data can take their place.
            if not await self._repository.delete_erased_generations(lsns):
                return False
            if await self.pins.holding_erased(lsns) != pinned:  # changed in the meantime
                return False
        if pinned:
            self._blocked = dict(lsns), pinned
            raise ErasedDataPinned(
                "pinned sets still contain the erased data: run `perdure snapshots unpin` for "
                f"{', '.join(pinned)}"
            )
        await self._repository.record_erasure(lsns)
        return True

    async def _scrub_own_generation(self, lsns: Mapping[int, int], is_pinned: bool) -> bool:
        """Returns True once this generation has no erased data outside of manual pins."""
        if self._ports.coordinator is None:  # A cluster rereads its sets every minute.
            await self._add_missed_sets()
        await self.pins.release_erased(lsns)
        await self._delete_sets(OldSets(max(RECENT_SETS_MIN, self.retain)))
        is_gone = all([await self._repository.delete_before(*each) for each in lsns.items()])
        if not (is_gone or (is_pinned and await self.pins.are_published_clean(lsns))):
            return False
        return await self._delete_erased_increments(lsns)

    @property
    def _recent(self) -> list[SnapshotSet]:
        """The newest snapshot sets, which are retained whether or not they are pinned."""
        return newest_sets(self.sets, max(RECENT_SETS_MIN, self.retain))

    @property
    def _newest(self) -> SnapshotSet | None:
        return self.sets[0] if self.sets else None

    @property
    def _needs_chain(self) -> bool:
        return self._backup is not None and self._backup.needs_set(self._newest)

    def _on_created(self, task: "asyncio.Task[SnapshotSet]") -> None:
        self._requests.discard(task)
        if not task.cancelled():
            task.exception()  # already recorded; the caller may be gone

    def archived_lsn(self, partition: int) -> int | None:
        """Returns the LSN up to which snapshots can replace a partition's log.

        This is normally the LSN of the oldest retained snapshot. However, an idle partition can
        keep an old snapshot indefinitely, which would block trimming. The oldest retained set is
        therefore used instead if its LSN is higher. Pins don't affect the result.

        Returns None if there are no snapshots, or the store hasn't passed its self-test.
        """
        latest = self._writer.latest.get(partition)
        if latest is None or not self._is_sound:
            return None
        if len(self.sets) < self._repository.retain:
            return latest.archived_lsn
        named = [
            member.snapshot.lsn
            for document in self._recent
            for member in document.members
            if member.partition == partition
        ]
        return max(latest.archived_lsn, min(named))

    def statistics(self) -> SnapshotStatistics:
        known, backup = self._writer.latest, self._backup
        retained = [item for latest in known.values() for item in latest.retained]
        return SnapshotStatistics(
            destination=self.destination,
            is_sound=self._is_sound,
            fault=self._fault,
            is_taking=self._lock.locked() or bool(self._requests),
            sets_taken=self._sets_taken,
            failures=self._failures + self._health.losses,
            last_failure=self._last_failure,
            deletions_skipped=self._repository.doubts.count,
            newest_ms=self.sets[0].created_ms if self.sets else None,
            stored_bytes=sum(item.size for item in retained),
            archived={partition: self.archived_lsn(partition) or 0 for partition in known},
            backup=backup.statistics() if backup is not None and backup.is_active else None,
            periodic=self._measure_lag(),
        )

    @property
    def problem(self) -> str | None:
        """A description of the current problem with snapshots, or None if there is none.

        Either snapshots are failing, or the object store is too unreliable to allow log trimming.
        """
        failure = self._last_failure if self._tested_at is None else None
        return self._fault or failure or self._health.damage

    def late_sets(self, grace_ms: int) -> PeriodicStatistics | None:
        """Returns the lag of the sets if it exceeds two intervals and ``grace_ms``."""
        lag, coordinator = self._measure_lag(), self._ports.coordinator
        if lag is None or lag.interval_ms is None or not self._is_scheduling:
            return None
        if coordinator is not None and not coordinator.is_responsible:
            grace_ms += SNAPSHOT_SETS_READ_MS
        # After a start, the lag includes the time for which the node was idle or down.
        waited_ms = min(lag.lag_ms, self._age_ms(self._started_at))
        return lag if waited_ms > 2 * lag.interval_ms + grace_ms else None

    async def aclose(self) -> None:
        """Cancels any on-demand snapshots. Their unpublished uploads are deleted later."""
        self._is_closed = True
        await cancel_and_wait(*self._requests)

    # --- Scheduling -----------------------------------------------------------------------------

    async def _take_due(self) -> None:
        async with self._lock:
            await self._prepare()
            await self._writer.delete_evicted()
            await self._load_latest()
            if self.pins.is_outdated(self._recent):
                await self.pins.update(self._recent)
            await self._check_newest_if_due()
            if self._health.damage is not None:
                await self._take("repair")
            coordinator = self._ports.coordinator
            if coordinator is not None:
                is_due = coordinator.is_responsible and await self._find_reason()
                # The previous controller may have taken the set that seems to be due.
                if is_due or self._age_ms(self._sets_read_at) >= SNAPSHOT_SETS_READ_MS:
                    await self._read_sets()
                if not is_due:
                    return
            if reason := await self._find_reason():
                await self._take(reason)

    async def _find_reason(self) -> str | None:
        """Returns why a set should be taken now, or None."""
        is_new_cluster = self._ports.coordinator is not None and not self.sets
        is_ready = not is_new_cluster or self._have_partitions_settled()
        if is_ready and self._needs_chain:
            return "chain"
        return "due" if await self._is_set_due() else None

    async def _create_anywhere(self) -> SnapshotSet:
        coordinator = self._ports.coordinator
        try:
            if coordinator is not None and (name := await coordinator.ask_controller()):
                return await self._read_created(name)
        except PerdureError as error:
            self._note_failure(error)
            raise
        return await self._create()

    async def _read_created(self, name: str) -> SnapshotSet:
        async with self._lock:
            await self._follow_recovery()
            read = partial(read_set, name=name, fingerprint=self._repository.owner.fingerprint)
            if (document := await self._repository.call(read)) is None:
                raise SnapshotsUnavailable(
                    f"the controller has saved the set {name}, but it isn't in {self.destination}: "
                    "check that all nodes have the same snapshots.destination"
                )
            await self._read_sets()
            self._last_failure = None
            return document

    async def _create(self) -> SnapshotSet:
        async with self._lock:
            began = self._ports.clock.monotonic()
            while True:
                try:
                    await self._prepare()
                    await self._load_latest()
                    if self._ports.coordinator is not None:
                        await self._read_sets()
                    return await self._take("requested")
                except PerdureError as error:
                    if BUSY not in error.message or self._age_ms(began) >= SNAPSHOT_BUSY_WAIT_MS:
                        self._note_failure(error)
                        raise
                await asyncio.sleep(self._ports.entropy.jitter(2 * SNAPSHOT_CHECK_MS) / 1000)

    async def _check_newest_if_due(self) -> None:
        """Checks the newest set once per interval, because an idle node takes no new ones."""
        if not self._health.begin_check_if_due(self._policy.interval_ms):
            return
        if (coordinator := self._ports.coordinator) is not None:
            if not coordinator.is_responsible:
                return
            await self._read_sets()
        await self._health.check_newest()

    async def _is_set_due(self) -> bool:
        if (coordinator := self._ports.coordinator) is not None:
            is_behind = self._is_cluster_due(coordinator)
        else:
            processors = self._ports.processors()
            is_behind = any(map(self._is_due, processors)) or self._is_set_incomplete()
        return is_behind or self._is_first_set_due() or await self._are_registers_due()

    def _is_first_set_due(self) -> bool:
        """Returns True if there is no set, or only one whose chain this node doesn't continue.

        Such a chain may end with a clean stop, so a restore would wrongly appear to be complete.
        """
        cluster = self._ports.cluster_backup
        has_chains = cluster.is_active if cluster is not None else self._ports.backup is not None
        if self.sets and (self.sets[0].log is None or has_chains):
            return False
        return self._policy.interval_ms is not None and self._have_partitions_settled()

    def _have_partitions_settled(self) -> bool:
        if (coordinator := self._ports.coordinator) is not None:
            started = sum(lsn > 0 for lsn in coordinator.applied().values())
            if started < self._repository.owner.partition_count:
                self._incomplete_at = self._ports.clock.monotonic()
        return self._age_ms(self._incomplete_at) >= SNAPSHOT_FIRST_MS

    async def _are_registers_due(self) -> bool:
        """Checks, once per interval, whether the newest set's registers are out of date."""
        newest, interval_ms = self._newest, self._policy.interval_ms
        if newest is None or interval_ms is None:
            return False
        since_ms = min(self._since_ms(newest.created_ms), self._age_ms(self._registers_read_at))
        if since_ms < interval_ms:
            return False
        current = registers_to_save(await self._ports.read_registers())
        if is_worth_saving(current, (newest.registry, newest.registers or {})):
            return True
        self._registers_read_at = self._ports.clock.monotonic()
        return False

    def _is_due(self, processor: Processor) -> bool:
        partition, applied = processor.partition, processor.store.applied_lsn
        latest = self._writer.latest.get(partition)
        archived = latest.newest_lsn if latest is not None else 0
        # This process's leader announcement doesn't count as a change. Announcements by earlier
        # processes can't be told apart, so an idle partition may get one extra snapshot per start.
        announced = int(archived < self._applied_at_start.get(partition, 0))
        if latest is None:
            since_ms = self._age_ms(self._started_at)
        else:
            since_ms = self._since_ms(latest.retained[0].created_ms)
        return is_due(self._policy, Progress(applied - archived - announced, since_ms))

    def _is_set_incomplete(self) -> bool:
        """Returns True if a partition has published a snapshot since the last complete set.

        A new set is then needed, because only whole sets can be restored. The usual check would
        miss this case, since the partition looks up to date. Always returns False if automatic
        snapshots are disabled.
        """
        if self._policy.interval_ms is None and self._policy.records is None:
            return False
        members = self.sets[0].members if self.sets else ()
        lsns_in_set = {member.partition: member.snapshot.lsn for member in members}
        latest = self._writer.latest.items()
        return any(item.newest_lsn > lsns_in_set.get(partition, 0) for partition, item in latest)

    def _is_cluster_due(self, coordinator: "ClusterSnapshots") -> bool:
        """Returns True if the cluster is due for a new snapshot set.

        A set is due as soon as any partition meets the snapshot policy. Elapsed time and new
        records are counted from the newest set.
        """
        since_ms, lsns_in_set = self._age_ms(self._started_at), dict[int, int]()
        if self.sets:
            since_ms = self._since_ms(self.sets[0].created_ms)
            lsns_in_set = {member.partition: member.snapshot.lsn for member in self.sets[0].members}
        return any(
            is_due(self._policy, Progress(lsn - lsns_in_set.get(partition, 0), since_ms))
            for partition, lsn in coordinator.applied().items()
        )

    def _since_ms(self, created_ms: int) -> int:
        """Returns the age of a snapshot in milliseconds.

        If the clock was set back and ``created_ms`` is in the future, this returns the time since
        this node's last snapshot instead. A negative age would postpone all snapshots until the
        clock caught up.
        """
        since_ms = self._ports.clock.now_ms() - created_ms
        return since_ms if since_ms >= 0 else self._age_ms(self._taken_at)

    def _age_ms(self, since: float) -> int:
        return int((self._ports.clock.monotonic() - since) * 1000)

    # --- Lag ------------------------------------------------------------------------------------

    def _measure_lag(self) -> PeriodicStatistics | None:
        ports = self._ports
        if ports.backup is not None and ports.backup.is_active:
            return None
        if ports.coordinator is not None:
            lsns = ports.coordinator.applied()
        else:  # As in ``_is_due``, this process's leader announcement isn't a change.
            applied = {int(each.partition): each.store.applied_lsn for each in ports.processors()}
            lsns = {p: lsn - (lsn == self._applied_at_start.get(p)) for p, lsn in applied.items()}
        newest = self._newest if self._health.damage is None else None
        lag_ms = self._lag.measure(newest, lsns, ports.clock.now_ms())
        return PeriodicStatistics(lag_ms=lag_ms, interval_ms=self._policy.interval_ms)

    async def _observe_lag(self) -> None:
        """Looks for changes, so that the lag doesn't include the idle time before them."""
        ports, newest = self._ports, self._newest
        if self._measure_lag() is None or newest is None:
            return
        if self._age_ms(self._registers_compared_at) >= SNAPSHOT_REGISTERS_READ_MS:
            self._registers_compared_at, now_ms = ports.clock.monotonic(), ports.clock.now_ms()
            with suppress(PerdureError):  # A metadata outage has its own alert.
                current = registers_to_save(await ports.read_registers())
                self._lag.compare_registers(newest, current, now_ms)

    # --- The destination ------------------------------------------------------------------------

    async def _prepare(self) -> None:
        """Checks that the destination is usable, and performs routine maintenance on it.

        This claims the destination, reloads its snapshot sets, tests its conditional writes,
        re-encrypts documents and deletes unneeded objects. The work is done on the first call, and
        then only once a day or after a failure.
        """
        await self._follow_recovery()
        if self._tested_at is None or self._age_ms(self._tested_at) >= OBJECT_STORE_TEST_MS:
            await self._check_destination()
            self._is_collection_due = True
        # A chain's first set is more urgent, unless it may be failing for lack of space.
        if self._is_collection_due and (self._last_failure or not self._needs_chain):
            self._is_collection_due, self._is_pruning_due = False, True
            self._cursor.rewind()
            for processor in self._ports.processors():
                await self._repository.collect(processor.partition, pinned_by(self.sets))
            await self._repository.delete_expired_generations()

    async def _check_destination(self) -> None:
        repository, now = self._repository, self._ports.clock.monotonic()
        await repository.claim()
        self._writer.forget()
        await self._load_latest()
        await self._read_sets()
        self._fault = await repository.test()
        self._is_sound, self.has_conflict = self._fault is None, False
        self._tested_at = now
        if self._fault is not None:
            log.error("snapshots.store.unsound", destination=self.destination, fault=self._fault)
        else:
            log.info("snapshots.store.ready", destination=self.destination, sets=len(self.sets))
        if count := await repository.call(reencrypt_documents):
            log.info("snapshots.reencrypted", documents=count)

    async def _follow_recovery(self) -> None:
        if self._ports.generation and (new := await self._ports.generation.switch_if_due()):
            self.sets, self._blocked, self._tested_at = [], None, None
            url = self.destination
            log.info("snapshots.generation.started", destination=url, generation=new.number)

    async def _load_latest(self) -> None:
        """Loads the list of published snapshots for each partition that this node newly leads."""
        for processor in await self._writer.load_latest(self._ports.processors()):
            self._applied_at_start.setdefault(processor.partition, processor.store.applied_lsn)

    async def _read_sets(self) -> None:
        self.sets = await self._repository.sets()
        await self.pins.update(self._recent)
        self._sets_read_at = self._ports.clock.monotonic()

    async def _add_missed_sets(self) -> None:
        """Adds the older sets that a stale listing hid, so that they can be retired.

        No known set is dropped, because this listing may be stale too.
        """

        def is_missed(name: str) -> bool:
            known = [each.name for each in self.sets]
            return bool(known) and name < known[0] and name not in known

        if any(map(is_missed, await self._repository.call(list_set_names))):
            async with self._lock:  # Otherwise, a set that is being retired could be added back.
                missed = [each for each in await self._repository.sets() if is_missed(each.name)]
                self.sets = sorted([*self.sets, *missed], key=lambda each: each.name, reverse=True)

    def _note_failure(self, error: PerdureError) -> None:
        self._failures += 1
        self._tested_at = None  # the store may have changed: read everything again
        if isinstance(error, ObjectStoreRefused | SnapshotForeign):
            self._is_sound, self._fault = False, error.message
            self.has_conflict = isinstance(error, SnapshotForeign)
        if str(error) != self._last_failure:
            # Log a persistent failure only once.
            log.error("snapshots.failed", destination=self.destination, reason=str(error))
        self._last_failure = str(error)

    # --- Increments -----------------------------------------------------------------------------

    async def _prune_increments(self) -> None:
        """Deletes the increments that follow no recent set.

        A stale listing may hide the newest set, whose increments would then seem unused. Nothing is
        therefore deleted unless this process has saved the newest set itself.
        """
        self._is_pruning_due = False
        after = self._cursor.after
        stored = await self._repository.call(lambda store: list(store.list(LOG_PREFIX, after)))
        self._cursor.advance(stored)
        if await self._has_last_set():
            kept, doubts = max(RECENT_SETS_MIN, self.retain), self._repository.doubts
            find = partial(
                find_old_increments, stored=stored, recent=self._recent, kept=kept, doubts=doubts
            )
            unused, is_stale = await self._repository.call(find)
            self._is_pruning_due |= is_stale  # The listing may be just as stale after the next set.
            await self._repository.call(partial(delete_increments, keys=unused))

    async def _has_last_set(self) -> bool:
        newest, backup = self._newest, self._backup
        if newest is None or newest.name != self._last_saved:
            return False
        return (backup is None or await backup.is_last_begun(newest)) and newest == self._newest

    async def _delete_erased_increments(self, lsns: Mapping[int, int]) -> bool:
        """Returns True once no increment from before an erasure is stored or on its way."""
        # Look at the queue first, so that an upload can't slip between the two checks.
        pending = await self._backup.find_pending() if self._backup is not None else []
        self._cursor.rewind()
        await self._prune_increments()
        stored, recent = await self._repository.call(list_increments), self._recent
        if self._ports.coordinator is not None:  # Another node may just have replaced the sets.
            recent = await self._repository.sets()
        return not has_erased_data([*pending, *stored], recent, lsns)

    # --- Taking ---------------------------------------------------------------------------------

    async def _take(self, reason: str) -> SnapshotSet:
        """Takes a set that can be restored, replacing any objects that the store has lost."""
        if self._health.damage is None:
            try:
                return await self._take_once(reason)
            except SnapshotDamaged as error:
                self._health.note_damage(error)
        await self._health.prepare_repair()
        return await self._take_once(reason)

    async def _take_once(self, reason: str) -> SnapshotSet:
        ports, owner = self._ports, self._repository.owner
        began = ports.clock.monotonic()
        # Sets are ordered by this timestamp, so it must increase even if the clock was set back.
        # Failed sets count too, because their writes may still arrive.
        newest_ms = max(self.sets[0].created_ms if self.sets else 0, self._attempted_ms)
        created_ms = self._attempted_ms = max(ports.clock.now_ms(), newest_ms + 1)
        series = Series()
        if reason == "chain":
            series = series_of(self._policy, self._recent, self.retain, created_ms)
        if ports.coordinator is None:
            members, (registry, registers), cut = await self._take_local(series)
        else:
            pinned = await self._retire_sets(series)
            freeze = partial(self._cut_cluster, created_ms)
            members, taken = await ports.coordinator.take(pinned, freeze)
            created_ms, (registry, registers), cut = taken
            await self._check_retained(members)
        document = SnapshotSet(
            fingerprint=owner.fingerprint,
            id=f"{ports.entropy.bits(64):016x}",
            cluster=owner.cluster,
            created_ms=created_ms,
            software=owner.software,
            members=tuple(members),
            registry=registry,
            registers=registers,
            log=cut.position if cut is not None else None,
            series_ms=series.since_ms,
            is_extra=series.is_extra,
            cut_ms=cut.time_ms if cut is not None else None,
            predecessor=await self._describe_predecessor(cut),
            retain=self.retain,
        )
        await self._health.check_members(document)  # A broken set must not displace an intact one.
        await self._finish(document)
        await self._health.check_saved(document, cut)
        if self._backup is not None and cut is not None:
            self._backup.on_set_saved(cut)
        await self._delete_sets(OldSets())
        took_ms = round((ports.clock.monotonic() - began) * 1000)
        log.info("snapshots.taken", set=document.name, reason=reason, took_ms=took_ms)
        return document

    async def _cut_cluster(
        self, now_ms: int, freeze: "Freeze"
    ) -> tuple[int, SavedRegisters, Cut | None]:
        if (backup := self._ports.cluster_backup) is not None and await backup.needs_claims():
            return await backup.cut(freeze, now_ms)
        await freeze()
        # These are read afterwards, so that they have every deployment that the tables refer to.
        return now_ms, registers_to_save(await self._ports.read_registers()), None

    async def _describe_predecessor(self, cut: Cut | None) -> Predecessor | None:
        if (newest := self._newest) is None:
            return None
        start = newest.log
        if start is None or (cut is not None and cut.position.chain == start.chain):
            return Predecessor(newest.name, has_tail=False)
        listed = await self._repository.call(partial(list_increments_from, start=start))
        return Predecessor(newest.name, has_tail=start in listed)

    async def _take_local(
        self, series: Series
    ) -> tuple[list[SetMember], SavedRegisters, Cut | None]:
        """Takes and publishes a consistent snapshot of every partition on a standalone node.

        Also deletes old sets. Returns the snapshots, the registers and their place in the chain.
        """
        ports = self._ports
        cut: Cut | None = None

        def on_cut() -> None:
            nonlocal cut
            cut = ports.backup.cut() if ports.backup is not None else None

        held = await take_cut(ports.processors(), self._writer.ports.hold, on_cut)
        try:
            registers = cut.registers if cut else registers_to_save(await ports.read_registers())
        except BaseException:  # bulkhead: releases all tables, then raises the error again
            for item in held:
                item.tables.release()
            raise
        images = await self._writer.copy(held)
        try:
            retained = await self._retire_sets(series)
        except BaseException:  # bulkhead: deletes the copies, then raises the error again
            discard_images(images)
            raise
        return await self._writer.store(held, images, retained), registers, cut

    async def _check_retained(self, members: Sequence[SetMember]) -> None:
        """Checks that a new set's snapshots are all still published.

        It is safe for a snapshot to be superseded after this check. Deletion waits for a grace
        period, which leaves time to save the set. A saved set then protects its snapshots.

        Raises:
            SnapshotsUnavailable: A snapshot has already been replaced.
            SnapshotDamaged: The store has lost the record of its publication.
        """
        for member in members:
            latest = await self._repository.latest(member.partition)
            if latest is None or latest.newest_lsn < member.snapshot.lsn:
                raise SnapshotDamaged(f"{latest_key(member.partition)} is missing or outdated")
            if all(item.id != member.snapshot.id for item in latest.retained):
                raise SnapshotsUnavailable(
                    f"the snapshot of partition {member.partition} was replaced before the set "
                    "was complete: it will be retried"
                )

    async def _retire_sets(self, series: Series) -> frozenset[str]:
        """Deletes old snapshot sets to make room for a new one.

        Pinned sets are kept. So is at least one recent set, in case the new one fails.

        Returns the snapshot IDs of the remaining recent sets. These snapshots must stay published.
        Older pinned sets are left out, because the log can't be trimmed past a published snapshot.
        """
        if self._health.damage is not None:  # An older set may be the only intact one.
            return pinned_by(self._recent)
        kept = max(1, self._repository.retain - 1)
        replaces_newest = series.since_ms is not None and self.sets[0].series_ms == series.since_ms
        if replaces_newest or series.is_extra:
            kept += 1  # The new set doesn't take the place of the oldest.
        await self.pins.update(self._recent)
        before = sum(not each.is_extra for each in self.sets)
        await self._delete_sets(OldSets(kept))
        deleted = before - sum(not each.is_extra for each in self.sets)
        if deleted > ROUTINE_DELETIONS_MAX:
            log.warning("snapshots.history.shortened", deleted=deleted, retain=self.retain)
        return pinned_by(newest_sets(self.sets, kept))

    async def _delete_sets(self, sweep: OldSets) -> None:
        for document in await self._repository.find_old_sets([*self.sets], self.pins.known, sweep):
            if pin_of(self.pins.known, document.name) is None:  # not pinned in the meantime
                await self._repository.delete_set(document)
                self.sets = [each for each in self.sets if each.name != document.name]

    async def _finish(self, document: SnapshotSet) -> None:
        invariant(
            [member.partition for member in document.members]
            == list(range(self._repository.owner.partition_count)),
            "a set has all partitions",
            set=document.name,
        )
        await self._repository.save_set(document)
        if self._ports.coordinator is not None:
            await self._repository.withdraw_if_overtaken(document)
        self.sets.insert(0, document)
        self._last_saved, self._is_pruning_due = document.name, True
        self._sets_taken += 1
        self._taken_at = self._ports.clock.monotonic()
        self._last_failure = None
