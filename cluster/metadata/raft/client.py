"""The client through which nodes access the registers in the Raft quorum.

Every write carries a request number. If the response is lost, the write is retried with the same
number, possibly on another member, and is still executed at most once. After the timeout, its
outcome is ``Unknown``.

Requests are hedged. They go first to the local member, a member in the same zone, or else the
member that responded last. If no response arrives soon, they are also sent to the next member, and
the first result wins. An unreachable member therefore delays a request only briefly, and a slow one
can still respond.

Change notifications come from a long poll on one member. After a switch to another member, every
key is reported as changed.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Protocol

from msgspec.structs import replace

from perdure.cluster.metadata.member_status import MemberStatus
from perdure.cluster.metadata.raft.configuration import QUORUM_KEY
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
    Watch,
    Write,
)
from perdure.cluster.metadata.raft.state_machine import (
    CommandRejected,
    Conflicting,
    Expired,
    Outcome,
    Passed,
    Written,
)
from perdure.cluster.metadata.raft.status_reports import StatusReport, combine_reports
from perdure.cluster.metadata.register_store import (
    CasOutcome,
    Conflict,
    Unknown,
    Versioned,
    Watchers,
    check_size,
)
from perdure.cluster.protocol.membership import NodeMeta
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import (
    MetadataConflict,
    MetadataNotEmpty,
    MetadataTooLarge,
    MetadataUnavailable,
)
from perdure.core.limits import (
    METADATA_CALL_MS,
    METADATA_IMPORT_BYTES_MAX,
    METADATA_PAUSE_MS,
    METADATA_TRY_MS,
    METADATA_WATCH_MS,
)
from perdure.core.task_supervisor import spawn_critical

_RESPONSE_SLACK_MS = 500  # added to the member's timeout to cover the round trip
_HEDGE_SHARE = 0.5  # the fraction of the timeout after which the next member is tried too


class MemberUnreachable(Exception):
    """Raised when a member is unreachable or its response is lost.

    The member may still have handled the request.
    """


class MemberConnection(Protocol):
    """A connection to one metadata member."""

    async def request(self, request: MemberRequest, timeout_s: float) -> MemberResponse:
        """Sends a request and returns the member's response.

        Raises:
            MemberUnreachable: There is no response. The member may have handled the request.
        """
        ...


IsNear = Callable[[MemberConnection], bool]


class RaftMetadata:
    """A client for the Raft metadata store, implementing the ``Registers`` protocol.

    If one Raft member is slow or unreachable, the request is also sent to the next.
    """

    def __init__(self, members: Sequence[MemberConnection], clock: Clock, entropy: Entropy) -> None:
        self._connections = list(members)
        self._member_count = len(self._connections)
        self._names: Sequence[str] = ()
        self._current = 0  # the connection that responded last, which also serves the long poll
        self._is_near: IsNear = lambda _: False
        self._clock = clock
        self._client = entropy.bits(62)
        self._number = 0
        # The highest applied count seen in a response. See ``since`` in ``state_machine``.
        self._since = 0
        self._last_failure = ""  # the latest connection error, for error messages
        self._watchers = Watchers()
        self._watcher: asyncio.Task[None] | None = None
        self.on_redirect: Callable[[bytes], None] = lambda register: None
        # Set on nodes: returns whether the registers are moving to other voters.
        self.is_moving: Callable[[], bool] = lambda: False
        # Set on nodes: raises MembershipRefused if these nodes could not form a quorum.
        self.check_voters: Callable[[Iterable[NodeMeta]], Awaitable[None]] | None = None

    def set_members(
        self,
        members: Sequence[MemberConnection],
        fallbacks: Sequence[MemberConnection] = (),
        names: Sequence[str] = (),
        *,
        is_near: IsNear = lambda _: False,
    ) -> None:
        """Replaces the connections that requests are sent to.

        Args:
            fallbacks: Connections to other nodes that may run a member. They are tried if the
                members fail, or redirect because their quorum has stopped.
            names: The display names of ``members``.
            is_near: Selects the members that are always tried first, in the given order.
        """
        self._connections = [*members, *fallbacks]
        self._member_count = len(members)
        self._names = names
        self._is_near = is_near
        self._switch_to(0)

    # --- Registers --------------------------------------------------------------------------------

    async def get(self, key: str) -> Versioned | None:
        return (await self._read(key, is_prefix=False)).get(key)

    async def scan(self, prefix: str) -> dict[str, Versioned]:
        return await self._read(prefix, is_prefix=True)

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        """Performs a compare-and-set, as described in ``MetadataStore.cas``.

        Raises:
            MetadataTooLarge: The key, value or store exceeds its limit. Nothing was written.
        """
        check_size(key, value)
        self._number += 1
        request = (self._client, self._number, self._since, True)
        outcome = await self._write(Write(*request, key, expected, value, METADATA_TRY_MS))
        match outcome:
            case Written(version):
                return Versioned(version, value)
            case Conflicting(version):
                return Conflict(version)
            case CommandRejected(reason):
                raise MetadataTooLarge(f"metadata key {key} was not written: {reason}")
            case _:
                return Unknown()

    def watch(self, prefix: str, on_change: Callable[[str], None]) -> Callable[[], None]:
        if self._watcher is None:
            self._watch()
        return self._watchers.add(prefix, on_change)

    # --- For operators ----------------------------------------------------------------------------

    async def import_registers(self, registers: dict[str, Versioned]) -> None:
        """Imports registers into an empty store, preserving their versions.

        Raises:
            MetadataNotEmpty: The store already has registers.
            MetadataTooLarge: The registers exceed the import limit. Nothing was imported.
            MetadataUnavailable: The request timed out. The import may have succeeded.
        """
        # The ``quorum`` register describes the source's members, so it doesn't apply here.
        kept = {key: at for key, at in registers.items() if key != QUORUM_KEY}
        rows = [(key, at.version, at.value) for key, at in sorted(kept.items())]
        for key, _, value in rows:
            check_size(key, value)
        if sum(len(key) + len(value) for key, _, value in rows) > METADATA_IMPORT_BYTES_MAX:
            raise MetadataTooLarge(
                "the registers are too large for one import: their total size is limited to "
                f"{METADATA_IMPORT_BYTES_MAX} bytes"
            )
        self._number += 1
        request = (self._client, self._number, self._since, True)
        outcome = await self._write(ImportRegisters(*request, rows, METADATA_CALL_MS))
        match outcome:
            case Written():
                return
            case CommandRejected(reason):
                raise MetadataNotEmpty(f"the registers were not imported: {reason}")
            case _:
                raise MetadataUnavailable(
                    "the import was not confirmed: check with `perdure metadata list` before you "
                    "repeat it"
                )

    async def stop_quorum(self, quorum: int, key: str, version: int) -> None:
        """Permanently stops the quorum numbered ``quorum``, so that a new one can take over.

        The stop only takes effect if the register ``key`` is still at ``version``.

        Raises:
            MetadataConflict: The register has a different version.
            MetadataUnavailable: The request timed out. The quorum may have stopped.
        """
        self._number += 1
        outcome = await self._write(
            StopQuorum(self._client, self._number, quorum, key, version, METADATA_TRY_MS)
        )
        if isinstance(outcome, Conflicting):
            raise MetadataConflict(
                f"metadata key {key} has changed to version {outcome.version}: try again"
            )
        if not isinstance(outcome, Passed):
            raise MetadataUnavailable(
                "the metadata quorum didn't confirm in time that it has stopped: try again"
            )

    async def export(self, quorum: int) -> bytes:
        """Returns the encoded final state of a stopped quorum.

        Raises:
            MetadataUnavailable: No member responds, or the quorum hasn't been stopped.
        """
        response = await self._request(Export(quorum))
        if isinstance(response, Exported):
            return response.content
        raise MetadataUnavailable(
            "no member of the stopped metadata quorum is responding: start its nodes"
        )

    async def member_statuses(self) -> list[MemberStatus]:
        """Asks every member for its status. The results are in the same order as the members."""
        reports = await asyncio.gather(*map(self._status_of, range(self._member_count)))
        return combine_reports(reports)

    async def aclose(self) -> None:
        """Stops the background task that watches for metadata changes."""
        if self._watcher is not None:
            self._watcher.cancel()
            await asyncio.wait([self._watcher])

    # --- Helpers ----------------------------------------------------------------------------------

    async def _status_of(self, number: int) -> StatusReport:
        name = self._names[number] if number < len(self._names) else None
        try:
            response = await self._connections[number].request(GetStatus(), METADATA_TRY_MS / 1000)
        except MemberUnreachable as failure:
            return name or "unnamed member", str(failure)
        if not isinstance(response, StatusResponse):
            return name or "unnamed member", "it sent no status"
        return name or f"member {response.node}", response

    def _watch(self) -> None:
        self._watcher = spawn_critical(self._poll(), "metadata-watch")

    def _switch_to(self, number: int) -> None:
        self._current = number
        if self._watcher is not None:
            self._watcher.cancel()
            self._watch()

    async def _read(self, key: str, *, is_prefix: bool) -> dict[str, Versioned]:
        response = await self._request(Read(key, is_prefix, METADATA_TRY_MS))
        if not isinstance(response, Registers):
            what = f"metadata key {key}" if key else "the metadata"
            raise MetadataUnavailable(f"{what} could not be read in time{self._last_failure}")
        self._since = max(self._since, response.applied_count)
        return {key: Versioned(version, value) for key, version, value in response.registers}

    async def _write(self, request: MemberRequest) -> Outcome:
        response = await self._request(request)
        if not isinstance(response, Done):
            return Expired()
        self._since = max(self._since, response.applied_count)
        return response.applied.outcome

    async def _request(self, request: MemberRequest) -> MemberResponse | None:
        """Sends a request to one member after another, and returns the first result to arrive.

        Earlier requests stay in flight while the next member is tried. Returns None on timeout.
        """
        timeout_ms = getattr(request, "timeout_ms", METADATA_TRY_MS)
        deadline = self._clock.monotonic() + METADATA_CALL_MS / 1000
        queried: list[MemberConnection] = []
        pending: dict[MemberConnection, asyncio.Task[MemberResponse | None]] = {}
        try:
            while (remaining_s := deadline - self._clock.monotonic()) > 0:
                idle = [each for each in self._by_preference() if each not in pending]
                if idle:
                    queried.append(connection := min(idle, key=queried.count))
                    try_s = min(remaining_s, (timeout_ms + _RESPONSE_SLACK_MS) / 1000)
                    pending[connection] = asyncio.create_task(
                        self._request_from_member(connection, request, try_s)
                    )
                    # From now on the write may have been executed, so a member must not advance its
                    # ``since``. That could let it run twice once its outcome is evicted.
                    if isinstance(request, Write | ImportRegisters):
                        request = replace(request, is_first=False)
                await asyncio.wait(
                    pending.values(),
                    timeout=timeout_ms * _HEDGE_SHARE / 1000,
                    return_when=asyncio.FIRST_COMPLETED,
                )
                finished = [each for each, task in pending.items() if task.done()]
                for connection in finished:
                    if (response := pending.pop(connection).result()) is not None:
                        self._prefer(connection)
                        return response
                if finished:  # Failures can be immediate, so avoid a busy loop.
                    await asyncio.sleep(METADATA_PAUSE_MS / 1000)
            return None
        finally:
            for task in pending.values():
                task.cancel()

    async def _request_from_member(
        self, connection: MemberConnection, request: MemberRequest, timeout_s: float
    ) -> MemberResponse | None:
        """Sends a request to one member. Returns None if it fails or is redirected."""
        try:
            response = await connection.request(request, timeout_s)
        except MemberUnreachable as failure:
            self._last_failure = f": {failure}"
            return None
        if isinstance(response, Redirect):
            self.on_redirect(response.register)
        is_result = isinstance(response, Registers | Done | StatusResponse | Exported)
        return response if is_result else None

    def _by_preference(self) -> list[MemberConnection]:
        connections, current = self._connections, self._current
        near = filter(self._is_near, connections[: self._member_count])
        return [*near, *connections[current:], *connections[:current]]

    def _prefer(self, connection: MemberConnection) -> None:
        """Makes ``connection`` the current member for requests and the long poll."""
        if connection in self._connections and connection is not self._connections[self._current]:
            self._switch_to(self._connections.index(connection))

    async def _poll(self) -> None:
        """Long-polls a member for changed keys and notifies the watchers, until cancelled."""
        boot, position = 0, 0
        while True:
            connection = self._connections[self._current]
            request = Watch(boot, position, METADATA_WATCH_MS)
            response = None
            with contextlib.suppress(MemberUnreachable):
                response = await connection.request(
                    request, (METADATA_WATCH_MS + _RESPONSE_SLACK_MS) / 1000
                )
            if not isinstance(response, Changes):  # A node without a member responds immediately.
                boot = 0
                self._current = (self._current + 1) % len(self._connections)
                await asyncio.sleep(METADATA_PAUSE_MS / 1000)
                continue
            boot, position = response.boot, response.position
            for key in response.keys:
                self._watchers.notify(key)
