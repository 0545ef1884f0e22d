"""Messages between nodes that start: they create the metadata members and agree on the quorum."""

from perdure.cluster.metadata.raft.configuration import Quorums
from perdure.cluster.protocol.message_codec import Message, Request


class StorageCreated(Message, frozen=True, tag=0x0311):
    """``cluster`` is the fingerprint of the cluster that the new storage belongs to."""

    cluster: str


class CreateStorage(Request[StorageCreated], frozen=True, tag=0x0310):
    """Asks a node to create the storage of its metadata member, unless it has one."""

    cluster: str
    storages: dict[int, str]


class InitialRegisters(Message, frozen=True, tag=0x0321):
    """``is_here`` is True if the node has storage for the quorum.

    ``content`` has the first registers of the quorum, if the request asks for them.
    """

    is_here: bool
    content: bytes | None


class GetInitialRegisters(Request[InitialRegisters], frozen=True, tag=0x0320):
    """Asks a node for its storage of a quorum, ``with_content`` also for the first registers."""

    cluster: str
    quorum: int
    with_content: bool


class CurrentQuorum(Message, frozen=True, tag=0x0323):
    """``is_certain`` is True once the registers have confirmed it since the process started."""

    cluster: str
    quorums: Quorums
    is_certain: bool


class GetCurrentQuorum(Request[CurrentQuorum], frozen=True, tag=0x0322):
    """Asks a node which quorum it uses."""


class MemberPortsChecked(Message, frozen=True, tag=0x0325):
    """``is_listening`` is True if the node accepts connections at its member's port."""

    is_listening: bool
    failures: tuple[str, ...]


class CheckMemberPorts(Request[MemberPortsChecked], frozen=True, tag=0x0324):
    """Asks a node to listen at its member's port for a while, and to dial those of other nodes."""

    addresses: tuple[str, ...]
