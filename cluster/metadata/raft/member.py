"""A member of the metadata Raft quorum, implemented as a hardened wrapper around pysyncobj.

This is the only module that imports pysyncobj. It relies on the library's private attributes, so it
accepts exactly one version and verifies the file hashes.

A member has no event loop or threads. Its owner calls ``tick`` frequently, and ``receive`` for each
frame. If either raises, the process must exit so that its supervisor can restart it from disk.
"""

import hashlib
import importlib
import importlib.util
import logging
import math
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import msgspec

from perdure.cluster.metadata.raft.member_storage import read_base
from perdure.cluster.metadata.raft.message_filter import LibraryTransport, MessageFilter
from perdure.cluster.metadata.raft.messages import (
    LibraryMessage,
    PeerMessage,
    PreVote,
    RequestPreVote,
)
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity, PeerConnection, SendFrame
from perdure.cluster.metadata.raft.pre_vote import PreVoting
from perdure.cluster.metadata.raft.raft_log import COMMAND_PREFIX, DurableJournal, storage_damaged
from perdure.cluster.metadata.raft.snapshot import DumpSerializer
from perdure.cluster.metadata.raft.state_machine import (
    Applied,
    Command,
    RegisterMap,
    encode_command,
)
from perdure.cluster.protocol.node_names import name_of
from perdure.core.clock import Clock
from perdure.core.entropy import Entropy
from perdure.core.errors import UnauditedLibrary
from perdure.core.invariant import invariant
from perdure.core.limits import METADATA_ENTRIES_BYTES, METADATA_JOURNAL_BYTES
from perdure.core.structured_logging import logger
from perdure.storage.disk import Disk

log = logger("metadata")

# A snapshot is taken when the log exceeds this many entries.
METADATA_ENTRIES_KEPT = 10_000


# pysyncobj 0.3.17: the first 16 digits of each file's sha256.
AUDITED = {
    "syncobj.py": "e8bdf06797085d73",
    "journal.py": "9cf1eaf6acc70458",
    "serializer.py": "4d39fde2f15000ad",
    "transport.py": "0c9d89f9c4781ec9",
    "tcp_connection.py": "7784ed8da031369f",
    "node.py": "e4a3f027cd8291f5",
    "config.py": "fbbc7ff9f18e4d15",
}
_SUCCESS = 0
_NEVER = 10**9
_ELECTION_JITTER = 0.25  # as a fraction of a member's slice of the timeout range
# Effectively unlimited, so that every append reaches the end of the leader's log. A shorter, resent
# append would make the follower delete entries that it has already acknowledged.
_BATCH_BYTES = 2**30

Finished = Callable[[Applied | None], None]
"""Receives a command's outcome, or None if it is unknown or the command wasn't sent."""


class Timing(msgspec.Struct, frozen=True, kw_only=True):
    """Raft timeouts and intervals, in seconds."""

    election_min: float = 0.5
    election_max: float = 1.0
    heartbeat: float = 0.05
    leader_fallback: float = 2.0


class Sizes(msgspec.Struct, frozen=True, kw_only=True):
    """Size limits that trigger a Raft log rewrite or snapshot. Simulation tests lower them."""

    journal_bytes: int = METADATA_JOURNAL_BYTES
    entries_kept: int = METADATA_ENTRIES_KEPT
    entries_bytes: int = METADATA_ENTRIES_BYTES


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A member's view of the quorum, for display. It may be outdated."""

    node: int
    leader: int | None
    is_leader: bool
    term: int
    applied_index: int
    commit_index: int
    entry_count: int
    connected: tuple[int, ...]


class RaftMember:
    """One member of the metadata quorum, which replicates the registers using pysyncobj.

    It is driven by calls to ``tick`` and ``receive``. ``state`` holds its copy of the registers.
    """

    def __init__(
        self,
        identity: MemberIdentity,
        ports: "MemberPorts",
        timing: Timing,
        sizes: Sizes,
    ) -> None:
        """Opens the storage that ``provision`` has created.

        Raises:
            DataDirectoryDamaged: The log and snapshot are corrupt or inconsistent.
            UnauditedLibrary: A different version of pysyncobj is installed.
        """
        self.identity = identity
        self.state = RegisterMap()
        self._ports = ports
        self._timing = timing
        self._sizes = sizes
        self._library = load_library()
        self._finished: list[tuple[Finished, Applied | None]] = []
        self._journal = DurableJournal(ports.disk, ports.entropy, sizes.journal_bytes)
        self._serializer = DumpSerializer(
            ports.disk, self._journal, self.state, self._translate_written
        )
        peers = sorted(set(identity.storages) - {identity.node})
        shared = ports.send_frame, ports.entropy, self
        self._connections = {peer: PeerConnection(identity, peer, *shared) for peer in peers}
        self._disconnected_at = dict.fromkeys(peers, ports.clock.monotonic())
        self._pre_voting = PreVoting(self, self._connections)
        self._transport = LibraryTransport(self._barrier, self._connections)
        self._core = self._build(peers, timing)
        self._transport.filter = MessageFilter(self, ports.clock, timing.election_min)
        self._load()

    # --- Events -----------------------------------------------------------------------------------

    def tick(self) -> None:
        """Drives elections, heartbeats, commits and snapshots."""
        now = self._ports.clock.monotonic()
        for connection in self._connections.values():
            connection.tick(now)
        # A leader counts its own log towards the majority, so sync before it can commit.
        self._barrier()
        if (
            len(self._journal) > self._sizes.entries_kept
            or self._journal.entries_bytes > self._sizes.entries_bytes
        ):
            self._core.forceLogCompaction()
        self._schedule_election(now)
        self._core.doTick(0.0)
        self._serializer.check()
        self._call_finished()

    def receive(self, peer: int, frame: bytes) -> None:
        """Handles a frame from an authenticated peer."""
        connection = self._connections.get(peer)
        if connection is None:
            log.warning("metadata.peer.unknown", peer=peer)
            return
        connection.receive(self._ports.clock.monotonic(), frame)
        self._serializer.check()
        self._call_finished()

    def disconnect(self, peer: int) -> None:
        """Resets the connection to a peer after a link failure, which may have lost frames."""
        if peer in self._connections:
            self._connections[peer].reset()

    def submit(self, command: Command, finished: Finished) -> None:
        """Proposes a command, forwarding it to the leader if necessary.

        ``finished`` receives the command's outcome, or None if the outcome is unknown. It may never
        be called, so the caller needs a timeout.
        """
        request = (command.client, command.number)

        def done(result: Any, error: int) -> None:
            # For a forwarded command, the library reports the outcome at a log position, and after
            # a restart it may confuse the command with an earlier one that had the same id. Accept
            # the outcome only if it identifies this request.
            is_ours = (
                error == _SUCCESS
                and isinstance(result, Applied)
                and (result.client, result.number) == request
            )
            self._finished.append((finished, result if is_ours else None))

        self._core._applyCommand(COMMAND_PREFIX + encode_command(command), done)

    def close(self) -> None:
        """Closes the files without flushing pending changes."""
        self._core.destroy()

    def status(self) -> RaftStatus:
        leader = self._core._getLeader()
        return RaftStatus(
            node=self.identity.node,
            leader=leader.id if leader is not None else None,
            is_leader=self._core._isLeader(),
            term=self.term(),
            applied_index=self.applied_index(),
            commit_index=self.commit_index(),
            entry_count=len(self._journal),
            connected=tuple(peer for peer, link in self._connections.items() if link.is_connected),
        )

    def leads_alone(self) -> bool:
        """Returns whether this member is the leader of a single-member quorum.

        Such a member can stay idle between commands.
        """
        return not self._connections and bool(self._core._isLeader())

    def knows_leader(self) -> bool:
        """Returns whether this member leads, or follows a leader that hasn't timed out."""
        return self._core._getLeader() is not None

    def unreachable_peers(self, duration_s: float) -> list[int]:
        """Returns the peers that have been disconnected for at least ``duration_s``."""
        now = self._ports.clock.monotonic()
        return [peer for peer, since in self._disconnected_at.items() if now - since >= duration_s]

    # --- Pre-vote ---------------------------------------------------------------------------------

    def log_end(self) -> tuple[int, int]:
        """Returns the term and index of the last log entry."""
        _, index, term = self._journal[-1]
        return term, index

    def is_leader_active(self) -> bool:
        """Returns whether this member leads, or has heard from a leader too recently to vote."""
        assert self._transport.filter is not None
        return bool(self._core._isLeader()) or self._transport.filter.has_a_leader()

    def send(self, peer: int, message: PeerMessage) -> None:
        self._barrier()
        self._connections[peer].send(message)

    def _schedule_election(self, now: float) -> None:
        """Starts a pre-vote when the election timer expires, and an election once it is won."""
        core = self._core
        if core._isLeader():
            self._pre_voting.cancel()
        elif core._SyncObj__raftElectionDeadline < now and not self._pre_voting.has_majority():
            core._SyncObj__raftLeader = None
            core._SyncObj__onLeaderChanged()  # fails the commands that were forwarded
            connected = len(self._connections) - len(self._disconnected_at)
            # Otherwise the timer stays expired, so the round starts as soon as it can be won.
            if 2 * (connected + 1) > len(self.identity.storages):
                # This member's own timeout may be shorter than a round trip until the term changes.
                core._SyncObj__raftElectionDeadline = now + self._timing.election_max
                self._pre_voting.start()
        if self._pre_voting.has_majority():
            core._SyncObj__raftElectionDeadline = -math.inf

    # --- RaftState, for the message filter --------------------------------------------------------

    def term(self) -> int:
        return int(self._core.raftCurrentTerm)

    def commit_index(self) -> int:
        return int(self._core.raftCommitIndex)

    def applied_index(self) -> int:
        return int(self._core.raftLastApplied)

    def match_index(self, peer: int) -> int:
        return int(self._core._SyncObj__raftMatchIndex.get(self._nodes[peer], 0))

    def entry_term(self, index: int) -> int | None:
        position = index - self._journal[0][1]
        return self._journal[position][2] if 0 <= position < len(self._journal) else None

    def dump_end(self) -> tuple[int, int]:
        return self._serializer.end

    def cancel_dump(self, peer: int) -> None:
        self._serializer.cancelTransmisstion(self._nodes[peer])

    # --- Construction -----------------------------------------------------------------------------

    def _build(self, peers: list[int], timing: Timing) -> Any:
        library = self._library
        nodes = importlib.import_module("pysyncobj.node")
        config = importlib.import_module("pysyncobj.config")
        self._nodes = {peer: nodes.Node(peer) for peer in peers}
        settings = config.SyncObjConf(
            autoTick=False,
            appendEntriesUseBatch=False,
            appendEntriesBatchSizeBytes=_BATCH_BYTES,
            useFork=False,
            serializer=_unused,
            deserializer=_unused,
            fullDumpFile="unused",
            raftMinTimeout=timing.election_min,
            raftMaxTimeout=timing.election_max,
            appendEntriesPeriod=timing.heartbeat,
            leaderFallbackTimeout=timing.leader_fallback,
            connectionTimeout=timing.election_max,
            dynamicMembershipChange=False,
            commandsWaitLeader=False,
            logCompactionMinEntries=_NEVER,
            logCompactionMinTime=_NEVER,
        )
        # The library constructs its own journal and serializer, so patch its factories.

        def journal(name: object) -> DurableJournal:
            return self._journal

        def serializer(*arguments: object) -> DumpSerializer:
            return self._serializer

        library.createJournal = journal
        library.Serializer = serializer
        library.monotonicTime = self._ports.clock.monotonic
        library.random = _LibraryRandom(self._ports.entropy)
        library.PIPE_NOTIFIER_ENABLED = False
        core = library.SyncObj(
            nodes.Node(self.identity.node),
            list(self._nodes.values()),
            settings,
            nodeClass=nodes.Node,
            transport=self._transport,
        )
        core._SyncObj__doApplyCommand = self._apply
        core._SyncObj__generateRaftTimeout = self._on_timer_restart
        # The library checks this condition before it starts an election, and nowhere else.
        core._SyncObj__connectedToAnyone = self._pre_voting.has_majority
        core._SyncObj__needLoadDumpFile = False
        return core

    def _load(self) -> None:
        if self._serializer.has_dump():
            self._core._SyncObj__loadDumpFile(False)
            self._serializer.check()
        elif self._journal[0][1] != 1:
            raise storage_damaged(
                f"the snapshot is missing, and the log starts at entry {self._journal[0][1]}"
            )
        else:
            self._load_base()
        self._barrier()

    def _load_base(self) -> None:
        """Loads the state inherited from the previous quorum, if there was one."""
        base = read_base(self._ports.disk)
        if base is None:
            if self.identity.quorum > 1:
                raise storage_damaged("the initial state is missing")
            return
        try:
            self.state.begin(base)
        except msgspec.MsgspecError as error:
            raise storage_damaged("the initial state is invalid") from error

    # --- PeerListener -----------------------------------------------------------------------------

    def on_message(self, peer: int, message: PeerMessage) -> None:
        self._pre_voting.on_message(peer, message)
        if not isinstance(message, RequestPreVote | PreVote):
            self._pass_to_library(peer, message)

    def _pass_to_library(self, peer: int, message: LibraryMessage) -> None:
        assert self._transport.filter is not None
        passed = self._transport.filter.incoming(peer, message)
        if passed is not None and self._transport.on_message is not None:
            self._transport.on_message(self._nodes[peer], passed)

    def on_connected(self, peer: int) -> None:
        del self._disconnected_at[peer]
        # Chunks may have been lost with the old connection, so restart any snapshot transfer.
        self.cancel_dump(peer)
        assert self._transport.on_connected is not None
        self._transport.on_connected(self._nodes[peer])
        log.info("metadata.peer.connected", peer=peer, peer_name=name_of(peer))

    def on_disconnected(self, peer: int) -> None:
        self._disconnected_at[peer] = self._ports.clock.monotonic()
        assert self._transport.on_disconnected is not None
        self._transport.on_disconnected(self._nodes[peer])
        log.info("metadata.peer.disconnected", peer=peer, peer_name=name_of(peer))

    # --- Called by the library --------------------------------------------------------------------

    def _barrier(self) -> None:
        self._serializer.check()
        self._journal.barrier()

    def _on_timer_restart(self) -> float:
        """Returns the next timeout after this member has voted or heard from a leader."""
        self._pre_voting.cancel()
        return self._election_timeout()

    def _election_timeout(self) -> float:
        """Returns this member's election timeout for the current term, in seconds.

        Fully random timeouts often differ by less than the network latency, which splits the vote.
        Each member therefore draws from its own slice of the allowed range, and the slices rotate
        with every term.
        """
        timing, members = self._timing, sorted(self.identity.storages)
        part = (members.index(self.identity.node) + self.term()) % len(members)
        share = (part + self._ports.entropy.jitter(_ELECTION_JITTER)) / len(members)
        return timing.election_min + share * (timing.election_max - timing.election_min)

    def _apply(self, entry: bytes) -> Applied | None:
        index = self.applied_index() + 1
        invariant(index <= self.commit_index(), "an entry is applied before it is committed")
        return self.state.apply(entry[1:]) if entry[:1] == COMMAND_PREFIX else None

    def _translate_written(self, written: bool | None) -> object:
        states = self._library.SERIALIZER_STATE
        if written is None:
            return states.NOT_SERIALIZING
        return states.SUCCESS if written else states.FAILED

    def _call_finished(self) -> None:
        finished, self._finished = self._finished, []
        for finished_callback, outcome in finished:
            finished_callback(outcome)


class MemberPorts(msgspec.Struct, frozen=True, kw_only=True):
    """A Raft member's injected dependencies: disk, network, time and randomness.

    All members in one process must share a clock, because it is patched into pysyncobj globally.
    """

    disk: Disk
    send_frame: SendFrame
    clock: Clock
    entropy: Entropy


class _LibraryRandom:
    """A stand-in for the ``random`` module that makes pysyncobj draw from our ``Entropy``."""

    def __init__(self, entropy: Entropy) -> None:
        self._entropy = entropy

    def random(self) -> float:
        return self._entropy.jitter(1.0)


@cache
def load_library() -> Any:
    """Verifies and imports pysyncobj.

    Raises:
        UnauditedLibrary: It isn't installed, or differs from the audited version.
    """
    spec = importlib.util.find_spec("pysyncobj")
    if spec is None or spec.origin is None:
        raise UnauditedLibrary("pysyncobj is not installed: pip install 'perdure[server]'")
    check_files(Path(spec.origin).parent)
    # This module checks and logs everything that matters.
    logging.getLogger("pysyncobj").setLevel(logging.CRITICAL + 1)
    return importlib.import_module("pysyncobj.syncobj")


def check_files(folder: Path) -> None:
    """Raises ``UnauditedLibrary`` if the files in ``folder`` differ from the audited version."""
    for name, expected in AUDITED.items():
        path = folder / name
        actual = hashlib.sha256(path.read_bytes()).hexdigest()[:16] if path.is_file() else "nothing"
        if actual != expected:
            raise UnauditedLibrary(
                f"pysyncobj/{name} is {actual}, not the audited {expected}: "
                "install pysyncobj==0.3.17"
            )


def _unused(*arguments: object) -> None:
    invariant(False, "the library's serializer is not used")
