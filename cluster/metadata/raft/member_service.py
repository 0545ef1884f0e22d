"""Drives a Raft member from an event loop, and serves requests from nodes.

Everything runs on that loop, including disk syncs, because the process has no other work. Any
failure of the member is fatal: it resolves the ``failed`` future, and the process exits.

To be linearizable, a read first commits a *barrier* entry. Once the member has applied it, its
local registers include every write that completed before the read. Reads that arrive together share
a barrier, and several barriers can be in flight.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial

from perdure.cluster.metadata.raft.configuration import QUORUM_KEY
from perdure.cluster.metadata.raft.member import RaftMember
from perdure.cluster.metadata.raft.member_api import (
    Changes,
    Done,
    Export,
    Exported,
    GetStatus,
    ImportRegisters,
    MemberRequest,
    MemberResponse,
    Read,
    Redirect,
    Registers,
    StatusResponse,
    StopQuorum,
    Unavailable,
    Watch,
    Write,
)
from perdure.cluster.metadata.raft.state_machine import (
    Applied,
    Barrier,
    Cas,
    Command,
    CommandRejected,
    Import,
    Moved,
    Stop,
)
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import MemberStalled
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import (
    METADATA_BYTES_MAX,
    METADATA_PAUSE_MS,
    METADATA_TRY_MS,
    METADATA_WRITES_IN_FLIGHT_MAX,
)
from perdure.core.structured_logging import logger
from perdure.core.task_set import TaskSet, cancel_and_wait
from perdure.core.timer import Timer

log = logger("metadata")

# The maximum number of read barriers in flight. A read that has to wait for a slot takes twice as
# long.
METADATA_BARRIERS_IN_FLIGHT_MAX = 8
# Changed keys that are remembered for watchers. A watcher further behind is notified of all keys.
METADATA_CHANGES_KEPT = 1_024
# How often a member processes its messages and timers.
METADATA_TICK_MS = 50
# The tick interval of a single-member quorum with no pending commands.
METADATA_IDLE_TICK_MS = 1_000
# How often a member commits a barrier as a health check.
METADATA_HEALTH_MS = 2_000
# A member exits, and is restarted, if it has a leader but commits nothing for this long.
METADATA_STALLED_MS = 30_000
# A peer is reported as unreachable after this long, which gives a new process time to connect.
METADATA_UNREACHABLE_MS = 5_000


_TERMS_PER_MINUTE_MAX = 20


class MemberService:
    """Runs a ``RaftMember`` on an event loop, and handles metadata requests from nodes.

    It must only be used from the event loop that created it. ``relayed_peers`` returns the members
    that are currently reached through another member.
    """

    def __init__(
        self,
        member: RaftMember,
        clock: Clock,
        entropy: Entropy,
        relayed_peers: Callable[[], Iterable[int]],
    ) -> None:
        self._relayed_peers = relayed_peers
        self._member = member
        self._clock = clock
        self._loop = asyncio.get_running_loop()
        self.failed: asyncio.Future[BaseException] = self._loop.create_future()
        self._boot = entropy.bits(62)
        self._client = entropy.bits(62)
        self._number = 0
        self._writes = asyncio.Semaphore(METADATA_WRITES_IN_FLIGHT_MAX)
        self._changes: deque[str] = deque(maxlen=METADATA_CHANGES_KEPT)
        self._position = 0  # number of changes so far
        self._changed = asyncio.Event()
        self._barrier_slots = asyncio.Semaphore(METADATA_BARRIERS_IN_FLIGHT_MAX)
        self._barriers = TaskSet()
        self._next_barrier: asyncio.Task[None] | None = None  # not proposed yet
        self._committed_at: float | None = None
        self._leaderless_at = clock.monotonic()
        self._is_tick_scheduled = False
        self._commits = 0  # commands whose outcome is awaited
        self._timer = Timer()
        self._health: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._tick()
        self._health = self._loop.create_task(self._watch_health(), name="metadata-health")
        self._health.add_done_callback(self._on_health_ended)

    async def aclose(self) -> None:
        self._timer.cancel()
        tasks = [task for task in (self._health, *self._barriers) if task is not None]
        await cancel_and_wait(*tasks)
        self._member.close()

    # --- Other members ----------------------------------------------------------------------------

    def receive(self, peer: int, frame: bytes, is_accepted: Callable[[], bool]) -> None:
        """Passes a peer's frame to the member, or drops it if ``is_accepted`` returns False."""
        self._run_guarded(lambda: self._member.receive(peer, frame) if is_accepted() else None)
        self._schedule_tick()

    def disconnect(self, peer: int) -> None:
        self._run_guarded(lambda: self._member.disconnect(peer))

    # --- Nodes ------------------------------------------------------------------------------------

    async def respond(self, request: MemberRequest) -> MemberResponse:
        """Handles a node's request and returns the response, waiting at most its ``timeout_ms``."""
        state = self._member.state
        match request:
            case Read():
                return await self._read(request)
            case Write(client, number, _, is_first, key, expected, value, timeout_ms):
                current = state.registers.get(key)
                growth = len(value) - (len(current.value) if current is not None else 0)
                # A retry can't be rejected here, because the first attempt may have succeeded.
                if is_first and growth > 0 and state.bytes_held + growth > METADATA_BYTES_MAX:
                    rejected = CommandRejected("the metadata has reached its size limit")
                    return Done(state.applied_count, Applied(client, number, rejected))
                cas = Cas(client, number, self._since(request), key, expected, value)
                return await self._write(cas, timeout_ms)
            case ImportRegisters(client, number, _, _, registers, timeout_ms):
                fill = Import(client, number, self._since(request), registers)
                return await self._write(fill, timeout_ms)
            case Watch():
                return await self._wait_changes(request)
            case GetStatus():
                return self._status()
            case StopQuorum(client, number, quorum, key, version, timeout_ms):
                if quorum != self._member.identity.quorum:
                    return Unavailable()
                return await self._write(Stop(client, number, key, version), timeout_ms)
            case Export(quorum):
                if quorum != self._member.identity.quorum or not state.is_stopped:
                    return Unavailable()
                return Exported(state.encode())

    def _since(self, request: Write | ImportRegisters) -> int:
        # A first attempt can't have been executed yet, so its ``since`` can be advanced. This
        # prevents the writes of a client that has been idle from expiring.
        return (
            max(request.since, self._member.state.applied_count)
            if request.is_first
            else request.since
        )

    async def _read(self, request: Read) -> MemberResponse:
        try:
            async with asyncio.timeout(request.timeout_ms / 1000):
                if not self._member.state.is_stopped:  # A stopped quorum's state is final.
                    await self._wait_for_barrier()
        except TimeoutError:
            return Unavailable()
        # Check after the barrier too: the successor may already have accepted newer writes.
        if self._member.state.is_stopped:
            return self._redirect()
        registers = self._member.state.registers
        if request.is_prefix:
            keys = sorted(key for key in registers if key.startswith(request.key))
        else:
            keys = [request.key] if request.key in registers else []
        return Registers(
            self._member.state.applied_count,
            [(key, registers[key].version, registers[key].value) for key in keys],
        )

    async def _write(self, command: Command, timeout_ms: int) -> MemberResponse:
        try:
            async with asyncio.timeout(timeout_ms / 1000), self._writes:
                applied = await self._commit(command)
        except TimeoutError:
            return Unavailable()
        if isinstance(applied.outcome, Moved):
            return self._redirect()
        return Done(self._member.state.applied_count, applied)

    def _redirect(self) -> Redirect:
        return Redirect(self._member.state.registers[QUORUM_KEY].value)

    async def _wait_changes(self, request: Watch) -> Changes:
        if request.boot == self._boot and request.position == self._position:
            try:
                async with asyncio.timeout(request.timeout_ms / 1000):
                    await self._changed.wait()
            except TimeoutError:
                return Changes(self._boot, self._position, [])
        missed = self._position - request.position
        if request.boot != self._boot or not 0 <= missed <= len(self._changes):
            keys = sorted(self._member.state.registers)
        else:
            keys = sorted(set(list(self._changes)[len(self._changes) - missed :]))
        return Changes(self._boot, self._position, keys)

    def _status(self) -> StatusResponse:
        status = self._member.status()
        ago = None
        if self._committed_at is not None:
            ago = int((self._clock.monotonic() - self._committed_at) * 1000)
        return StatusResponse(
            applied_count=self._member.state.applied_count,
            node=status.node,
            leader=status.leader,
            term=status.term,
            applied_index=status.applied_index,
            entry_count=status.entry_count,
            connected=list(status.connected),
            register_count=len(self._member.state.registers),
            committed_ago_ms=ago,
            unreachable=self._member.unreachable_peers(METADATA_UNREACHABLE_MS / 1000),
            relayed=[peer for peer in self._relayed_peers() if peer in status.connected],
        )

    # --- Commands ---------------------------------------------------------------------------------

    async def _commit(self, command: Command) -> Applied:
        """Proposes a command, retrying until its outcome is known.

        Retries are safe because the state machine ignores duplicates.
        """
        self._commits += 1
        try:
            return await self._propose(command)
        finally:
            self._commits -= 1

    async def _propose(self, command: Command) -> Applied:
        while True:
            outcome: asyncio.Future[Applied | None] = self._loop.create_future()

            def finished(
                applied: Applied | None, outcome: asyncio.Future[Applied | None] = outcome
            ) -> None:
                if applied is not None:  # On a slow link, this may be after the timeout.
                    self._committed_at = self._clock.monotonic()
                if not outcome.done():
                    outcome.set_result(applied)

            self._run_guarded(partial(self._member.submit, command, finished))
            self._schedule_tick()
            try:
                async with asyncio.timeout(METADATA_TRY_MS / 1000):
                    applied = await outcome
            except TimeoutError:
                applied = None
            if applied is not None:
                return applied
            await asyncio.sleep(METADATA_PAUSE_MS / 1000)

    async def _wait_for_barrier(self) -> None:
        """Waits until this member has applied everything that was committed before the call."""
        # Join only a barrier that hasn't been proposed yet. One that is already in the log may
        # precede a write that completed before this call.
        if self._next_barrier is None:
            self._next_barrier = self._barriers.start(
                self._commit_barrier(), name="metadata-barrier"
            )
        await asyncio.shield(self._next_barrier)

    async def _commit_barrier(self) -> None:
        async with self._barrier_slots:
            self._next_barrier = None
            self._number += 1
            await self._commit(Barrier(self._client, self._number))

    # --- Driving the member -----------------------------------------------------------------------

    def _schedule_tick(self) -> None:
        if not self._is_tick_scheduled:
            self._is_tick_scheduled = True
            self._loop.call_soon(self._tick)

    def _tick(self) -> None:
        self._is_tick_scheduled = False
        self._timer.cancel()
        if not self._run_guarded(self._member.tick):
            return
        if not self._member.knows_leader():
            self._leaderless_at = self._clock.monotonic()
        changed = self._member.state.take_changed()
        if changed:
            self._changes.extend(changed)
            self._position += len(changed)
            self._changed.set()
            self._changed = asyncio.Event()
        is_idle = not self._commits and self._member.leads_alone()
        pause_ms = METADATA_IDLE_TICK_MS if is_idle else METADATA_TICK_MS
        self._timer.start(pause_ms / 1000, self._tick)

    def _run_guarded(self, action: Callable[[], None]) -> bool:
        if self.failed.done():
            return False
        try:
            action()
        except (Exception, SystemExit, InvariantViolation) as failure:  # bulkhead: ends the process
            self._fail(failure)
            return False
        return True

    def _fail(self, failure: BaseException) -> None:
        log.error("metadata.member.failed", cause=failure)
        if not self.failed.done():
            self.failed.set_result(failure)

    def _on_health_ended(self, task: asyncio.Task[None]) -> None:
        # ``spawn_critical`` would only log here, because a member runs outside the node's process.
        if not task.cancelled() and (failure := task.exception()) is not None:
            self._fail(failure)

    async def _watch_health(self) -> None:
        """Periodically commits a barrier to check that the quorum is making progress.

        Fails the member if it has a leader throughout, but commits nothing for
        ``METADATA_STALLED_MS``. Also logs a warning if elections are unusually frequent.
        """
        term, term_at = self._member.term(), self._clock.monotonic()
        while not self.failed.done():
            try:
                async with asyncio.timeout(METADATA_HEALTH_MS / 1000):
                    await self._wait_for_barrier()
                await asyncio.sleep(METADATA_HEALTH_MS / 1000)
            except TimeoutError:
                pass
            now = self._clock.monotonic()
            self._check_progress(now)
            if now - term_at >= 60:
                if self._member.term() - term > _TERMS_PER_MINUTE_MAX:
                    log.warning("metadata.leader.flapping", terms=self._member.term() - term)
                term, term_at = self._member.term(), now

    def _check_progress(self, now: float) -> None:
        # A member can reach a majority without reaching the leader. A restart wouldn't fix that.
        alive_at = max(self._leaderless_at, self._committed_at or 0.0)
        if now - alive_at > METADATA_STALLED_MS / 1000:
            self._fail(MemberStalled("this member has a leader, but nothing is committed"))
