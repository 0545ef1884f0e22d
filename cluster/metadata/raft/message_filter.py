"""Enforces the Raft safety rules that pysyncobj lacks, by intercepting its messages.

Without these rules, which DESIGN.md lists, the library loses acknowledged writes and lets members
diverge. Each rule is a separate method, so that a test can disable it and demonstrate the failure.
Camel-case names are dictated by the library.
"""

from collections.abc import Callable, Mapping
from typing import Any, Protocol

import msgspec

from perdure.cluster.metadata.raft.messages import (
    Append,
    DumpChunk,
    Forward,
    Heartbeat,
    LibraryMessage,
    Position,
    RequestVote,
    from_library,
    to_library,
)
from perdure.cluster.metadata.raft.peer_connection import PeerConnection
from perdure.core.clock import Clock
from perdure.core.invariant import invariant


class RaftState(Protocol):
    """The view of pysyncobj's Raft state that ``MessageFilter`` needs to check messages."""

    def term(self) -> int: ...
    def commit_index(self) -> int: ...
    def applied_index(self) -> int: ...
    def match_index(self, peer: int) -> int:
        """Returns the last log index known to be replicated on ``peer``. Valid only on a leader."""
        ...

    def entry_term(self, index: int) -> int | None:
        """Returns the term of a log entry, or None if there is none at ``index``."""
        ...

    def dump_end(self) -> tuple[int, int]: ...
    def cancel_dump(self, peer: int) -> None: ...


class MessageFilter:
    """Applies the safety rules to one member's incoming and outgoing Raft messages."""

    def __init__(self, raft: RaftState, clock: Clock, stickiness_s: float) -> None:
        self._raft = raft
        self._clock = clock
        self._stickiness_s = stickiness_s
        self._leader_seen_at = -stickiness_s
        self._conflict_term = 0  # the leader's term while our logs conflict, and otherwise 0

    def outgoing(self, message: dict[str, Any]) -> LibraryMessage:
        """Converts an outgoing pysyncobj dictionary to the struct that is sent to the peer.

        This adds the term or snapshot position where the receiver's safety checks need them.
        """
        converted = from_library(message, self._raft.term(), self._raft.dump_end())
        return self._skip_conflicts(converted) if isinstance(converted, Position) else converted

    def incoming(self, peer: int, message: LibraryMessage) -> dict[str, Any] | None:
        """Checks a peer's message against the safety rules, and converts it for pysyncobj.

        Returns None if the message must be dropped.
        """
        match message:
            case Position():
                if self._is_of_another_term(message) or self._is_stale_reset(peer, message):
                    return None
            case RequestVote():
                if self.has_a_leader():
                    return None
            case Append():
                self._note_leader(message.term)
                self._check_applied(message)
                self._note_conflict(message)
                message = self._skip_known_entries(message)
            case DumpChunk():
                self._note_leader(message.term)
                if self._is_dump_known(message):
                    message = Heartbeat(message.term, message.commit_index)
                message = self._clamp(message)
            case Heartbeat():
                self._note_leader(message.term)
                message = self._clamp(message)
            case Forward(command, _):
                if command[:1] != b"\0":
                    return None  # other kinds of entries are never forwarded
            case _:
                pass
        return to_library(message)

    # --- Rules ------------------------------------------------------------------------------------

    def _is_of_another_term(self, response: Position) -> bool:
        """Returns whether a follower's response was sent in a different term.

        The entries that it acknowledged may have been overwritten since, so a re-elected leader
        that counted it could commit entries that the follower doesn't have.
        """
        return response.term != self._raft.term()

    def _is_stale_reset(self, peer: int, response: Position) -> bool:
        """Returns whether a resend request is for entries that the peer has since acknowledged."""
        return response.reset and response.next_index <= self._raft.match_index(peer)

    def _clamp(self, message: DumpChunk | Heartbeat) -> DumpChunk | Heartbeat:
        """Prevents a heartbeat or snapshot chunk from advancing the commit index.

        These messages don't verify that our log matches the leader's, so they could commit entries
        left over from a deposed leader.
        """
        commit_index = min(message.commit_index, self._raft.commit_index())
        return msgspec.structs.replace(message, commit_index=commit_index)

    def _is_dump_known(self, chunk: DumpChunk) -> bool:
        """Returns whether this member already has the snapshot's last entry.

        Installing such a snapshot would discard later entries that it may have acknowledged.
        """
        newest = max(self._raft.commit_index(), self._raft.applied_index())
        return (
            chunk.last_index <= newest or self._raft.entry_term(chunk.last_index) == chunk.last_term
        )

    def has_a_leader(self) -> bool:
        """Returns whether this member has heard from a leader recently.

        If so, it ignores vote requests. Without this rule, a member that has merely lost its own
        link to the leader could force an election.
        """
        return self._clock.monotonic() - self._leader_seen_at < self._stickiness_s

    def _check_applied(self, message: Append) -> None:
        """Crashes the member rather than let an append change or delete applied entries."""
        if message.term < self._raft.term() or message.previous_index is None:
            return
        if self._raft.entry_term(message.previous_index) != message.previous_term:
            return  # the library refuses this message itself
        applied = self._raft.applied_index()
        end = message.previous_index + len(message.entries)
        invariant(end >= applied, "an append deletes applied entries", end=end, applied=applied)
        for _, index, term in message.entries:
            held = self._raft.entry_term(index) if index <= applied else None
            invariant(
                held is None or held == term, "an append contradicts an applied entry", index=index
            )

    def _skip_known_entries(self, message: Append) -> Append:
        """Returns the append request without the leading entries that are already in our log.

        pysyncobj would otherwise delete those entries and write them again.
        """
        if message.previous_index is None:
            return message
        if self._raft.entry_term(message.previous_index) != message.previous_term:
            return message
        known = 0
        for _, index, term in message.entries:
            if self._raft.entry_term(index) != term:
                break
            known += 1
        if not known:
            return message
        _, index, term = message.entries[known - 1]
        return msgspec.structs.replace(
            message, previous_index=index, previous_term=term, entries=message.entries[known:]
        )

    def _note_conflict(self, message: Append) -> None:
        if message.previous_index is not None and message.term >= self._raft.term():
            held = self._raft.entry_term(message.previous_index)
            if held is not None and held != message.previous_term:
                self._conflict_term = message.term

    def _skip_conflicts(self, response: Position) -> Position:
        """After a log conflict, asks the leader to resend everything above our commit index.

        The library backs up by one entry per round trip, and starts over whenever the leader sends
        two messages in a row. In a busy quorum, a former leader would never catch up.
        """
        if response.success:
            self._conflict_term = 0
        if not response.reset or response.term != self._conflict_term:
            return response
        committed = max(self._raft.commit_index(), self._raft.applied_index())
        return msgspec.structs.replace(response, next_index=min(response.next_index, committed + 1))

    def _note_leader(self, term: int) -> None:
        if term >= self._raft.term():
            self._leader_seen_at = self._clock.monotonic()


class LibraryTransport:
    """Implements pysyncobj's transport interface on top of the filter and peer connections."""

    ready = True

    def __init__(
        self,
        barrier: Callable[[], None],
        connections: Mapping[int, PeerConnection],
    ) -> None:
        self._barrier = barrier
        self._connections = connections
        self.filter: MessageFilter | None = None
        self.on_message: Callable[[Any, dict[str, Any]], None] | None = None
        self.on_connected: Callable[[Any], None] | None = None
        self.on_disconnected: Callable[[Any], None] | None = None

    def send(self, node: Any, message: dict[str, Any]) -> bool:
        """Syncs the term, vote and log entries to disk, and then sends the message.

        Returns False if the peer isn't connected.
        """
        # Otherwise, a crash could make this member vote twice or forget acknowledged entries.
        self._barrier()
        assert self.filter is not None
        connection = self._connections[node.id]
        if not connection.is_connected:
            return False
        connection.send(self.filter.outgoing(message))
        return True

    def setOnMessageReceivedCallback(self, callback: Any) -> None:
        self.on_message = callback

    def setOnNodeConnectedCallback(self, callback: Any) -> None:
        self.on_connected = callback

    def setOnNodeDisconnectedCallback(self, callback: Any) -> None:
        self.on_disconnected = callback

    def setOnReadonlyNodeConnectedCallback(self, callback: Any) -> None:
        """Does nothing, because the quorum has no read-only nodes."""

    def setOnReadonlyNodeDisconnectedCallback(self, callback: Any) -> None:
        """Does nothing, because the quorum has no read-only nodes."""

    def setOnUtilityMessageCallback(self, message: str, callback: Any) -> None:
        """Does nothing, because pysyncobj's utility messages aren't used."""

    def destroy(self) -> None:
        """Does nothing: the member owns the connections."""
