"""Typed equivalents of the Raft messages that pysyncobj exchanges.

The library normally sends pickled dictionaries. These structs replace them on the wire, and are
validated when they are decoded. The library's messages for membership changes, versions and
leadership transfer aren't supported. The pre-vote messages are perdure's own.
"""

from typing import Any

import msgspec
from msgspec.structs import asdict

from perdure.cluster.metadata.raft.raft_log import Entry


class RequestVote(msgspec.Struct, frozen=True, tag=1, array_like=True):
    term: int
    last_index: int
    last_term: int


class Vote(msgspec.Struct, frozen=True, tag=2, array_like=True):
    term: int


class Append(msgspec.Struct, frozen=True, tag=3, array_like=True):
    """Raft's AppendEntries request.

    ``previous_index`` and ``previous_term`` identify the entry just before ``entries``. They are
    None if the leader's log doesn't have that entry.
    """

    term: int
    commit_index: int
    previous_index: int | None
    previous_term: int | None
    entries: list[Entry]


class DumpChunk(msgspec.Struct, frozen=True, tag=4, array_like=True):
    """A snapshot chunk. ``last_index`` and ``last_term`` identify the snapshot's last entry."""

    term: int
    commit_index: int
    last_index: int
    last_term: int
    content: bytes
    is_first: bool
    is_last: bool


class Heartbeat(msgspec.Struct, frozen=True, tag=5, array_like=True):
    """A keep-alive from the leader, which carries no log entries."""

    term: int
    commit_index: int


class Position(msgspec.Struct, frozen=True, tag=6, array_like=True):
    """A follower's reply to an append or snapshot, giving the next log index that it expects.

    If ``reset`` is set, the leader should resend its entries from ``next_index``.
    """

    term: int
    next_index: int
    reset: bool
    success: bool


class Forward(msgspec.Struct, frozen=True, tag=7, array_like=True):
    """A command that a follower passes to the leader, to be appended to the log."""

    command: bytes
    request_id: int


class Placed(msgspec.Struct, frozen=True, tag=8, array_like=True):
    """Reports the log position at which the leader appended a forwarded command."""

    request_id: int
    index: int
    term: int


class Rejected(msgspec.Struct, frozen=True, tag=9, array_like=True):
    """Reports that a command was forwarded to a member that isn't the leader."""

    request_id: int
    error: int


class RequestPreVote(msgspec.Struct, frozen=True, tag=10, array_like=True):
    """Asks whether the receiver would vote for the sender in the term after ``term``."""

    round: int
    term: int
    last_term: int
    last_index: int


class PreVote(msgspec.Struct, frozen=True, tag=11, array_like=True):
    """Agrees to a ``RequestPreVote``. A member that disagrees doesn't respond."""

    round: int


LibraryMessage = (
    RequestVote | Vote | Append | DumpChunk | Heartbeat | Position | Forward | Placed | Rejected
)
PeerMessage = LibraryMessage | RequestPreVote | PreVote


_Name = tuple[str, dict[str, str]]
_NAMES: dict[type[LibraryMessage], _Name] = {
    RequestVote: ("request_vote", {"last_index": "last_log_index", "last_term": "last_log_term"}),
    Vote: ("response_vote", {}),
    Append: ("append_entries", {"previous_index": "prevLogIdx", "previous_term": "prevLogTerm"}),
    Position: ("next_node_idx", {"next_index": "next_node_idx"}),
    Forward: ("apply_command", {}),
    Placed: ("apply_command_response", {"index": "log_idx", "term": "log_term"}),
    Rejected: ("apply_command_response", {}),
}
"""For each message, the library's type name and any field names that differ from ours."""


def to_library(message: LibraryMessage) -> dict[str, Any]:
    """Converts a message to the dictionary that pysyncobj expects."""
    if isinstance(message, DumpChunk | Heartbeat):
        chunk = None
        if isinstance(message, DumpChunk):
            chunk = message.content, message.is_first, message.is_last
        return {
            "type": "append_entries",
            "term": message.term,
            "commit_index": message.commit_index,
            "serialized": chunk,
        }
    kind, names = _NAMES[type(message)]
    fields = {names.get(name, name): value for name, value in asdict(message).items()}
    return {"type": kind, **fields}


def from_library(message: dict[str, Any], term: int, dump_end: tuple[int, int]) -> LibraryMessage:
    """Converts a pysyncobj message dictionary to the corresponding struct.

    The other arguments supply what the library leaves out: ``term`` is the sender's current term,
    and ``dump_end`` is the index and term of the last entry in its snapshot.
    """
    if "serialized" in message:
        shared = message["term"], message["commit_index"]
        chunk = message["serialized"]
        return Heartbeat(*shared) if chunk is None else DumpChunk(*shared, *dump_end, *chunk)
    known = {"term": term, **message}
    for kind, (library_type, names) in _NAMES.items():
        fields = [names.get(name, name) for name in kind.__struct_fields__]
        if library_type == message["type"] and known.keys() >= set(fields):
            return kind(*(known[field] for field in fields))
    raise ValueError(f"unknown message type {message['type']}")
