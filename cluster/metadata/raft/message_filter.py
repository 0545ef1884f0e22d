"""Makes the Raft library safe: syncs before messages, and filters the messages of other members.

Without these rules the library loses acknowledged writes, or its members diverge. DESIGN.md lists
them. Each rule is a method of its own, so that a test can disable it and show the damage. Names in
camel case are the library's.
"""

from collections.abc import Callable, Mapping
from typing import Any, Protocol

import msgspec

from perdure.cluster.metadata.raft.messages import (
    Append,
    DumpChunk,
    Forward,
    Heartbeat,
    PeerMessage,
    Position,
    RequestVote,
    from_library,
    to_library,
)
from perdure.cluster.metadata.raft.peer_connection import PeerConnection
from perdure.core.clock import Clock
from perdure.core.invariant import invariant


class RaftState(Protocol):
    """State of the Raft library that the rules need."""

    def term(self) -> int: ...
    def commit_index(self) -> int: ...
    def applied_index(self) -> int: ...
    def match_index(self, peer: int) -> int:
        """Returns the last log index that a peer is known to have. Only a leader knows it."""
        ...

    def entry_term(self, index: int) -> int | None:
        """Returns the term of a log entry, or None if there is none at ``index``."""
        ...

    def dump_end(self) -> tuple[int, int]: ...
    def cancel_dump(self, peer: int) -> None: ...


class MessageFilter:
    """Applies the rules to the messages of one member."""

    def __init__(self, raft: RaftState, clock: Clock, stickiness_s: float) -> None:
        self._raft = raft
        self._clock = clock
        self._stickiness_s = stickiness_s
        self._leader_seen_at = -stickiness_s
        self._conflict_term = 0  # of a leader whose log contradicts this member's, until repaired

    def outgoing(self, message: dict[str, Any]) -> PeerMessage:
        """Converts a message of the library, and adds the fields that it lacks."""
        converted = from_library(message, self._raft.term(), self._raft.dump_end())
        return self._skip_conflicts(converted) if isinstance(converted, Position) else converted

    def incoming(self, peer: int, message: PeerMessage) -> dict[str, Any] | None:
        """Converts a peer's message for the library. Returns None if a rule drops it."""
        match message:
            case Position():
                if self._is_of_another_term(message) or self._is_stale_reset(peer, message):
                    return None
            case RequestVote():
                if self._has_a_leader():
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
        """Returns True for a response of another term. Responses count only in their own."""
        return response.term != self._raft.term()

    def _is_stale_reset(self, peer: int, response: Position) -> bool:
        """Returns True for an outdated request to resend entries that the peer has."""
        return response.reset and response.next_index <= self._raft.match_index(peer)

    def _clamp(self, message: DumpChunk | Heartbeat) -> DumpChunk | Heartbeat:
        """Limits the commit index, which must not grow without a check of the last entry."""
        commit_index = min(message.commit_index, self._raft.commit_index())
        return msgspec.structs.replace(message, commit_index=commit_index)

    def _is_dump_known(self, chunk: DumpChunk) -> bool:
        """Returns True for a snapshot that this member doesn't need: its log has the last entry."""
        newest = max(self._raft.commit_index(), self._raft.applied_index())
        return (
            chunk.last_index <= newest or self._raft.entry_term(chunk.last_index) == chunk.last_term
        )

    def _has_a_leader(self) -> bool:
        """Returns True while there is a leader, to refuse votes. A lost link must not depose it."""
        return self._clock.monotonic() - self._leader_seen_at < self._stickiness_s

    def _check_applied(self, message: Append) -> None:
        """Ends the member rather than change or delete entries that it has applied."""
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
        """Removes entries that the log already has. The library would write them again."""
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
        """Asks for all uncommitted entries again, once one of them has contradicted the leader.

        The library goes back by one entry per round trip, and starts over whenever the leader sends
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
    """The transport that the library uses: syncs, filters, then sends to the peer's connection."""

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
        """Sends a message. Term, vote and log entries are on disk before."""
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
        """Not used: there are no read-only nodes."""

    def setOnReadonlyNodeDisconnectedCallback(self, callback: Any) -> None:
        """Not used: there are no read-only nodes."""

    def setOnUtilityMessageCallback(self, message: str, callback: Any) -> None:
        """Not used: there are no utility messages."""

    def destroy(self) -> None:
        """Does nothing: the member owns the connections."""
