"""Runs this node's metadata member, and reconfigures the metadata quorum.

Members are never added to a running quorum. Instead, the metadata *moves* to a new one. When the
``quorum`` register lists new members, every node does the following:

1. It saves the next quorum in its data directory, so that the move resumes after a restart.
2. If it belongs to the next quorum, it stops the current one and creates new storage from a copy of
   the registers. The copy comes from the stopped quorum or from another new member.
3. It switches to the next quorum once a majority of the new members have storage.

A member creates its storage only once, and only on the disk listed in the register. A node that has
lost that disk may already have voted, so it creates no storage until it is chosen again.

Restoring a quorum from a backup (see ``metadata_restore``) doesn't stop the previous one. A
starting node therefore first asks the running nodes which quorum they use.
"""

import asyncio
import contextlib
import shutil
from collections.abc import Awaitable, Callable, Container, Iterable, Mapping
from functools import partial
from itertools import starmap
from pathlib import Path
from typing import TypeVar

import msgspec

from perdure.cluster.metadata.raft.client import MemberConnection, MemberUnreachable, RaftMetadata
from perdure.cluster.metadata.raft.configuration import (
    FIRST,
    QUORUM_KEY,
    Quorum,
    Quorums,
    decode_quorums,
    find_restored_quorum,
    finish_move,
)
from perdure.cluster.metadata.raft.member_api import MemberRequest, MemberResponse, Redirect
from perdure.cluster.metadata.raft.member_pipe import MemberPipe
from perdure.cluster.metadata.raft.member_process import MemberSettings, encode_settings, folder_of
from perdure.cluster.metadata.raft.member_storage import provision, read_base, read_identity
from perdure.cluster.metadata.raft.member_supervisor import MemberProcess
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.raft.remote_member import RemoteMember, serve_metadata_requests
from perdure.cluster.metadata.register_edits import edit_register
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.membership import NODES_PREFIX, MemberState, NodeMeta
from perdure.cluster.protocol.message_codec import Message, Peer, Request
from perdure.cluster.transport.fabric import Fabric
from perdure.cluster.transport.interface import Respond, Transport
from perdure.cluster.transport.network import Network
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import MetadataUnavailable, PerdureError
from perdure.core.failpoint import failpoint
from perdure.core.limits import FORMATION_RETRY_MS, REGISTER_REFRESH_MS
from perdure.core.structured_logging import logger
from perdure.core.task_supervisor import Supervisor
from perdure.node.bootstrap.bootstrap_messages import (
    CurrentQuorum,
    GetCurrentQuorum,
    GetInitialRegisters,
    InitialRegisters,
)
from perdure.node.bootstrap.member_ports import MemberPorts
from perdure.node.bootstrap.quorum_file import read_quorums, write_quorums
from perdure.node.process_setup import stop_after_failed_write
from perdure.storage.data_directory import MEMBER_FOLDER, read_marker
from perdure.storage.disk import Disk, OsDisk

log = logger("metadata")

_REQUEST_TIMEOUT_S = 3.0
_READ_TIMEOUT_S = 1.0
_PROBE_TIMEOUT_S = 2.0  # includes a new connection: five round trips, possibly to another continent
R = TypeVar("R", bound=Message)
MakeSettings = Callable[[str, Mapping[int, str]], MemberSettings]
"""Builds a member process's settings from its folder and the addresses of all members."""
FindFenced = Callable[[Iterable[str]], Awaitable[Container[str]]]
"""Queries the nodes at the given addresses, and returns the names of any that were removed."""


class _OwnMember:
    """Forwards requests to this node's current member process.

    The process is replaced whenever the quorum changes, but this object stays the same.
    """

    def __init__(self) -> None:
        self.inner: MemberPipe | None = None

    async def request(self, request: MemberRequest, timeout_s: float) -> MemberResponse:
        if self.inner is None:
            raise MemberUnreachable("it holds no metadata")
        return await self.inner.request(request, timeout_s)


class _MemberProxy:
    """Forwards metadata requests from other nodes to the local member process.

    If there is no such process, the sender is redirected to the current quorum. Requests are
    rejected while the cluster is being recovered.
    """

    def __init__(self, owner: "MetadataMember") -> None:
        self._owner = owner

    async def request(self, request: MemberRequest, timeout_s: float) -> MemberResponse:
        if self._owner.is_withdrawn:
            raise MemberUnreachable("the cluster is being recovered")
        current = self._owner.quorums.current
        if self._owner.own_member.inner is None and current is not None:
            return Redirect(msgspec.msgpack.encode(Quorums(None, current)))
        return await self._owner.own_member.request(request, timeout_s)


class MetadataMember:
    """Manages this node's part in the metadata quorum, including changes of voters.

    On a voter, it runs the Raft member in a child process. On every node, it keeps the metadata
    client connected to the current voters.

    Args:
        seeds: The names and addresses of the first quorum's members.
        get_fabric: Returns the current transport, which is replaced once the node has joined.
        make_network: Returns a network that can listen on the member port.
    """

    def __init__(
        self,
        me: str,
        disk: Disk,
        root: Path,
        seeds: Mapping[str, str],
        make_settings: MakeSettings,
        clock: Clock,
        entropy: Entropy,
        supervisor: Supervisor,
        get_fabric: Callable[[], Fabric],
        make_network: Callable[[], Network],
    ) -> None:
        self._me = me
        self._disk = disk
        self._root = root
        self._seeds = dict(seeds)
        self._make_settings = make_settings
        self._clock = clock
        self._entropy = entropy
        self._supervisor = supervisor
        self._get_fabric = get_fabric
        self.quorums = read_quorums(disk)
        self.own_member = _OwnMember()
        self._ports = MemberPorts(
            me, make_network, lambda: self.own_member.inner, get_fabric, supervisor
        )
        self._registers: RaftMetadata
        self._process: asyncio.Task[None] | None = None
        self._wakeup = asyncio.Event()
        # Whether every node's register reflects its role in the current quorum.
        self._are_roles_published = True
        # Whether the registers have confirmed ``quorums`` since this process started.
        self._is_confirmed = False
        self.is_withdrawn = False
        # The members whose addresses have changed since the quorum was chosen.
        self._new_addresses: dict[str, str] = {}

    # --- The current quorum ---------------------------------------------------------------------

    @property
    def state(self) -> MemberState:
        """Whether this node is a voter or a standby in the current quorum."""
        current = self.quorums.current
        names = current.members if current is not None else self._seeds
        return MemberState.VOTER if self._me in names else MemberState.STANDBY

    def check_published_state(self, state: MemberState) -> None:
        """Schedules a correction if the metadata lists the wrong role for this node.

        ``state`` is the role, voter or standby, that this node published when it joined. The quorum
        may have changed in the meantime.
        """
        if state is not self.state:
            self._are_roles_published = False
            self._wakeup.set()

    def open_registers(self) -> RaftMetadata:
        """Creates this node's client for the metadata store.

        The ``run`` method reconnects the client whenever the voters change.
        """
        self._registers = RaftMetadata([], self._clock, self._entropy)
        self._registers.on_redirect = self._on_redirect
        self._registers.check_voters = self._ports.check
        self._registers.is_moving = self._is_moving
        self._connect_members()
        return self._registers

    def _is_moving(self) -> bool:
        # The roles are published as soon as the new quorum responds.
        return self.quorums.following is not None or not self._are_roles_published

    def _connect_members(self) -> None:
        current = self.quorums.current
        following = self.quorums.following
        members = self._latest_addresses(current.members) if current is not None else self._seeds
        seeds = {name: at for name, at in self._seeds.items() if name not in self.quorums.fenced}
        spare = {**(following.members if following is not None else {}), **seeds}
        others = {name: at for name, at in members.items() if name != self._me}
        connections: dict[str, MemberConnection] = dict(
            zip(others, self._remote_members(others), strict=True)
        )
        if self.own_member.inner is not None:
            connections = {self._me: self.own_member, **connections}
        elif self._me in members:
            # This member's storage is lost. Include it for status reports, but try it last.
            connections[self._me] = self.own_member
        self._registers.set_members(
            [*connections.values()],
            self._remote_members({name: at for name, at in spare.items() if name not in members}),
            [*connections],
            is_near=self._is_near,
        )

    def _is_near(self, member: MemberConnection) -> bool:
        """Returns whether a member runs on this node, or on a connected node in the same zone.

        Such a member remains reachable if another zone is cut off.
        """
        if isinstance(member, RemoteMember):
            return self._get_fabric().has_session_in_zone(member.address)
        return self.own_member.inner is not None

    def _remote_members(self, members: Mapping[str, str]) -> list[MemberConnection]:
        others = [address for name, address in members.items() if name != self._me]
        return [RemoteMember(self._get_fabric, address) for address in others]

    def save(self, quorums: Quorums) -> None:
        """Sets this node's view of the current and next quorum, and saves it to disk."""
        write_quorums(self._disk, quorums)
        self.quorums = quorums

    async def adopt_restored_quorum(self, find_fenced: FindFenced) -> None:
        """Switches to the restored quorum if the metadata has been restored from a backup.

        This node finds out by asking the running nodes. A restore doesn't stop the previous quorum,
        so call this before the member process starts and can vote there.

        Raises:
            MetadataForked: The running nodes disagree, or use an older quorum than this node.
            NodeReplaced: This node has been removed from the cluster.
        """
        marker = read_marker(self._disk)
        if marker is None:
            return  # a new node has never voted
        others = dict(self._seeds)
        for quorum in (self.quorums.current, self.quorums.following):
            others |= quorum.members if quorum is not None else {}
        others.pop(self._me, None)
        requests = (self._request_quorum(name, address) for name, address in others.items())
        answers, fenced = await asyncio.gather(
            asyncio.gather(*requests), find_fenced(others.values())
        )
        responses = {n: each for n, each in zip(others, answers, strict=True) if n not in fenced}
        restored = find_restored_quorum(
            self.quorums,
            {
                name: response.quorums
                for name, response in responses.items()
                if response and response.is_certain and response.cluster == marker.fingerprint
            },
        )
        if restored is not None:
            log.info("metadata.quorum.changed", quorum=restored.number, members=[*restored.members])
            self.save(Quorums(restored))

    def start_member(self) -> None:
        """Starts the member process if this node is a voter in the current quorum.

        If the voter's Raft storage is missing, an error is logged instead.
        """
        current = self.quorums.current
        members = current.members if current is not None else self._seeds
        folder = self._root / folder_of(self.quorums.number)
        if self._me not in members:
            return
        if self._identity(self.quorums.number) is None:
            log.error("metadata.member.missing", quorum=self.quorums.number)
            return
        addresses = dict(enumerate(self._latest_addresses(members).values(), start=1))
        settings = self._make_settings(str(folder), addresses)
        settings = msgspec.structs.replace(settings, names=dict(enumerate(members, start=1)))
        process = MemberProcess(encode_settings(settings), self._clock, self._entropy)
        self._process = self._supervisor.start("metadata.process", process.run())
        self.own_member.inner = process.pipe

    def serve(self, transport: Transport) -> None:
        """Registers handlers on ``transport`` for metadata requests and quorum queries."""

        def send_initial(_: Peer, request: GetInitialRegisters, respond: Respond) -> None:
            identity = self._identity(request.quorum)
            is_here = identity is not None and identity.cluster == request.cluster
            content = None
            if is_here and request.with_content:
                content = read_base(self._storage(request.quorum))
            respond(InitialRegisters(is_here, content))

        def send_current(_: Peer, request: GetCurrentQuorum, respond: Respond) -> None:
            marker = read_marker(self._disk)
            cluster = marker.fingerprint if marker is not None else ""
            is_certain = self._is_confirmed and not self.is_withdrawn
            voters = tuple(self.quorums.current.members) if self.quorums.current else ()
            respond(CurrentQuorum(cluster, self.quorums, is_certain, voters))

        serve_metadata_requests(transport, _MemberProxy(self))
        self._ports.serve(transport)
        transport.serve(GetInitialRegisters, send_initial, guests=True)
        transport.serve(GetCurrentQuorum, send_current, guests=True)

    # --- Changes of the quorum ------------------------------------------------------------------

    async def run(self) -> None:
        """Moves this node to the new quorum whenever the voters change. Runs until cancelled."""
        unwatch = self._registers.watch(QUORUM_KEY, lambda _: self._wakeup.set())
        last_failure: str | None = None
        self._wakeup.set()
        try:
            while True:
                is_moving = self.quorums.following is not None
                is_settled = self._is_confirmed and not is_moving and last_failure is None
                pause_ms = REGISTER_REFRESH_MS if is_settled else FORMATION_RETRY_MS
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(pause_ms / 1000):
                        await self._wakeup.wait()
                self._wakeup.clear()
                try:
                    # A voter may start at a new address after the others have formed a majority.
                    if last_failure is not None or self._may_have_stale_addresses():
                        await self._catch_up()
                    await self._update()
                    last_failure = None
                except (PerdureError, OSError) as failure:
                    if is_moving and str(failure) != last_failure:
                        log.warning("metadata.quorum.awaited", reason=failure)
                    last_failure = str(failure)
        finally:
            unwatch()

    def _on_redirect(self, register: bytes) -> None:
        """Starts moving to the quorum that a redirect names, if that quorum is newer."""
        following = decode_quorums(register).following
        if following is not None:
            self._follow(following)

    def _follow(self, following: Quorum) -> None:
        # Never go back to an earlier quorum. Its members may have deleted their storage, and this
        # node would wait for them forever.
        if following.number <= (self.quorums.following or self.quorums).number:
            return
        log.info("metadata.quorum.following", quorum=following.number, members=[*following.members])
        self.save(Quorums(self.quorums.current, following))
        self._connect_members()
        self._wakeup.set()

    async def _update(self) -> None:
        following = self.quorums.following
        if following is not None and await self._is_ready(following):
            await self._switch_to(following)
        stored = await self._read()
        seen = decode_quorums(stored.value) if stored is not None else Quorums()
        is_there = seen.current is not None and seen.number > self.quorums.number
        following = seen.current if is_there else seen.following
        if following is not None and following.number > self.quorums.number:
            self._follow(following)
            if is_there:
                await self._ensure_storage(following)
                await self._switch_to(following)
        await self._finish_change(seen)

    async def _read(self) -> Versioned | None:
        """Reads the ``quorum`` register. Returns None if the register doesn't exist.

        The quorum may have stopped, so this raises ``MetadataUnavailable`` after a short timeout.
        """
        try:
            async with asyncio.timeout(_READ_TIMEOUT_S):
                return await self._registers.get(QUORUM_KEY)
        except TimeoutError:
            raise MetadataUnavailable("the metadata quorum isn't responding yet") from None

    async def _is_ready(self, following: Quorum) -> bool:
        """Returns whether a majority of the next quorum's members have created their Raft storage.

        If this node is one of those members, it first creates its own storage. Doing so may stop
        the current quorum, whose registers have to be copied.
        """
        await self._ensure_storage(following)
        return await self._count_storages(following) >= following.majority

    async def _ensure_storage(self, following: Quorum) -> None:
        number = following.member_number(self._me)
        if number is None or self._identity(following.number) is not None:
            return
        if self._disk_uuid() == following.disks[number]:
            await self._create_storage(following, number)

    async def _switch_to(self, quorum: Quorum) -> None:
        """Switches to ``quorum``, saves it to disk, and restarts the member process."""
        self.save(Quorums(quorum))
        failpoint("quorum.noted")
        self._are_roles_published = False
        self._new_addresses.clear()
        await self._restart_member()
        log.info("metadata.quorum.changed", quorum=quorum.number, members=[*quorum.members])
        self._wakeup.set()

    async def _restart_member(self) -> None:
        process, self._process = self._process, None
        if process is not None:
            process.cancel()
            await asyncio.gather(process, return_exceptions=True)
        async with self._ports.closed():
            self.own_member.inner = None
            self.start_member()
        self._connect_members()

    async def _finish_change(self, seen: Quorums) -> None:
        """Cleans up after a change of voters, once the new quorum is responding.

        This marks the move as finished, publishes every node's role, and deletes obsolete Raft
        storage. ``seen`` is the latest value of the ``quorum`` register.
        """
        number = self.quorums.number
        if seen.following is not None and seen.following.number == number:
            edited = await edit_register(
                self._registers, QUORUM_KEY, Quorums, lambda known: finish_move(known, number)
            )
            seen = edited.value if edited is not None else seen
        if self.quorums.following is not None or seen.number != number:
            return
        self._is_confirmed = True
        if not self._are_roles_published:
            # Set first, because this node may join with an outdated role during the writes.
            self._are_roles_published = True
            try:
                await self._publish_roles()
            except BaseException:  # bulkhead: it is raised again
                self._are_roles_published = False
                raise
        if seen.following is None and self.quorums.current is not None:
            self._remove_old_storages(number)

    async def _publish_roles(self) -> None:
        """Records every node's role, voter or standby, in the metadata store.

        Other nodes are included because they may be down and unable to record their own roles.
        """
        current = self.quorums.current
        names = current.members if current is not None else self._seeds
        for key in await self._registers.scan(NODES_PREFIX):
            await edit_register(
                self._registers, key, NodeMeta, lambda known: with_member_state(known, names)
            )

    def _remove_old_storages(self, number: int) -> None:
        for path in (*self._root.glob("metadata-[0-9]*"), *self._root.glob(MEMBER_FOLDER)):
            if path.name != folder_of(number) or self.state is MemberState.STANDBY:
                shutil.rmtree(path)

    # --- Recovery from the loss of a majority ---------------------------------------------------

    def newest_storage(self) -> tuple[int, Disk] | None:
        """Returns this node's newest Raft storage as ``(quorum number, storage)``.

        Storage for a future quorum counts only once this node has started moving to that quorum.
        Returns None if no storage qualifies.
        """
        latest = (self.quorums.following or self.quorums).number
        folders = self._root.glob("metadata-[0-9]*")
        numbers = [FIRST, *(int(path.name.rpartition("-")[2]) for path in folders)]
        stored = [each for each in numbers if each <= latest and self._identity(each) is not None]
        return (max(stored), self._storage(max(stored))) if stored else None

    def withdraw(self) -> None:
        """Rejects metadata requests from other nodes until this process restarts.

        This keeps nodes from using the old quorum while recovery replaces it. The old quorum may
        still work: for example, a node can be frozen while its member process keeps running.
        """
        self.is_withdrawn = True

    def replace_quorum(self, quorum: Quorum, base: bytes | None) -> None:
        """Saves a restored quorum for this node to use after the next restart.

        On the quorum's only voter, pass the encoded registers as ``base`` to create the Raft
        storage. On every other node, pass None.
        """
        if base is not None:
            create_only_member(self._disk, self._root, quorum, base, self._entropy)
        failpoint("recovery.stored")
        self.save(Quorums(quorum))

    # --- Catching up with other nodes -----------------------------------------------------------

    def _latest_addresses(self, members: Mapping[str, str]) -> dict[str, str]:
        return {name: self._new_addresses.get(name, address) for name, address in members.items()}

    def _other_voters(self) -> list[tuple[str, str]]:
        """Returns the name and address of each other voter in the current and the next quorum."""
        current, following = self.quorums.current, self.quorums.following
        groups = (
            current.members if current else self._seeds,
            following.members if following else {},
        )
        voters = {voter for group in groups for voter in self._latest_addresses(group).items()}
        return sorted(voter for voter in voters if voter[0] != self._me)

    def _may_have_stale_addresses(self) -> bool:
        return any(self._seeds.get(name, at) != at for name, at in self._other_voters())

    async def _request_quorum(self, name: str, address: str) -> CurrentQuorum | None:
        """Asks a node which quorum it uses. Returns None if the node doesn't respond.

        If ``address`` fails, this tries the node's address in ``cluster.members``, and remembers
        that address if it works.
        """
        response = await self._request(address, GetCurrentQuorum(), _PROBE_TIMEOUT_S)
        known = self.quorums.current or self.quorums.following
        configured = self._seeds.get(name, address)
        if response is None and known is not None and configured != address:
            response = await self._request(configured, GetCurrentQuorum(), _PROBE_TIMEOUT_S)
            if response is not None and response.cluster == known.cluster:
                self._new_addresses[name] = configured
        return response

    async def _catch_up(self) -> None:
        """Polls the other voters to learn of changed addresses or a newer quorum.

        If an address has changed, this node restarts its member process. If there is a newer
        quorum, this node starts moving to that quorum.

        The voters are asked directly because either change can make the metadata store unavailable.
        Members can't form a majority using outdated addresses, and a newer quorum may need this
        node's vote.
        """
        before = dict(self._new_addresses)
        responses = await asyncio.gather(*starmap(self._request_quorum, self._other_voters()))
        marker = read_marker(self._disk)
        # A restore starts a different history, which a node adopts only while it starts.
        history = (marker.fingerprint, self.quorums.restored_at_ms) if marker else None
        for response in responses:
            theirs = response.ordered_quorum() if response is not None else None
            if theirs is not None and (theirs.cluster, theirs.restored_at_ms) == history:
                self._follow(theirs)
        if self._new_addresses != before:
            log.info("metadata.members.moved", members=self._new_addresses)
            await self._restart_member()

    # --- Storage --------------------------------------------------------------------------------

    def _storage(self, quorum: int) -> OsDisk:
        stop = partial(stop_after_failed_write, self._supervisor)
        return OsDisk(self._root / folder_of(quorum), stop)

    def _identity(self, quorum: int) -> MemberIdentity | None:
        if not self._disk.exists(folder_of(quorum)):
            return None
        return read_identity(self._storage(quorum))

    def _disk_uuid(self) -> str | None:
        marker = read_marker(self._disk)
        return marker.storage_uuid if marker is not None else None

    async def _create_storage(self, following: Quorum, member: int) -> None:
        initial = await self._fetch_initial_registers(following)
        failpoint("quorum.stopped")
        self._disk.make_folder(folder_of(following.number))
        identity = MemberIdentity(following.cluster, member, following.storages, following.number)
        provision(self._storage(following.number), identity, self._entropy, base=initial)
        failpoint("quorum.stored")

    async def _fetch_initial_registers(self, following: Quorum) -> bytes:
        """Fetches a new quorum's initial registers from another of its members.

        If no member has them yet, this stops the current quorum and exports its registers instead.

        Raises:
            MetadataUnavailable: Neither source is responding. The caller should retry.
        """
        for response in await self._request_initial_registers(following, with_content=True):
            if response.content is not None:
                return response.content
        registers = self._registers
        number = following.number - 1
        with contextlib.suppress(MetadataUnavailable):  # another member may have stopped it
            register = await self._read()
            if register is not None and decode_quorums(register.value).following == following:
                await registers.stop_quorum(number, QUORUM_KEY, register.version)
        try:
            async with asyncio.timeout(_REQUEST_TIMEOUT_S):
                return await registers.export(number)
        except TimeoutError:
            raise MetadataUnavailable(
                "no member of the previous quorum is responding yet"
            ) from None

    async def _count_storages(self, following: Quorum) -> int:
        is_here = self._identity(following.number) is not None
        others = await self._request_initial_registers(following, with_content=False)
        return is_here + sum(response.is_here for response in others)

    async def _request_initial_registers(
        self, following: Quorum, *, with_content: bool
    ) -> list[InitialRegisters]:
        request = GetInitialRegisters(following.cluster, following.number, with_content)
        members = self._latest_addresses(following.members)
        others = [at for name, at in members.items() if name != self._me]
        responses = await asyncio.gather(
            *(self._request(address, request, _REQUEST_TIMEOUT_S) for address in others)
        )
        return [response for response in responses if response is not None]

    async def _request(self, address: str, request: Request[R], timeout_s: float) -> R | None:
        try:
            return await self._get_fabric().request_at(address, request, timeout_s)
        except PerdureError:
            return None


def create_only_member(
    disk: Disk, root: Path, quorum: Quorum, base: bytes, entropy: Entropy
) -> None:
    """Creates the Raft storage for a restored quorum, which has a single voter.

    ``base`` contains the encoded initial registers. Storage left by an earlier attempt is deleted.
    """
    folder = folder_of(quorum.number)
    if disk.exists(folder):
        shutil.rmtree(root / folder)  # an earlier attempt crashed before it switched
    disk.make_folder(folder)
    identity = MemberIdentity(quorum.cluster, 1, quorum.storages, quorum.number)
    provision(OsDisk(root / folder), identity, entropy, base=base)


def with_member_state(node: NodeMeta | None, members: Container[str]) -> NodeMeta | None:
    """Returns a copy of ``node`` with an up-to-date role.

    Nodes named in ``members`` are voters, and the rest are standbys. Returns None if the role is
    already correct, or if the node is missing or has been removed.
    """
    if node is None or node.is_removed:
        return None
    state = MemberState.VOTER if node.name in members else MemberState.STANDBY
    return msgspec.structs.replace(node, metadata=state) if node.metadata is not state else None
