"""The messages that nodes exchange to create metadata members and agree on the current quorum."""

from perdure.cluster.metadata.raft.configuration import Quorums
from perdure.cluster.protocol.message_codec import Message, Request


class StorageCreated(Message, frozen=True, tag=0x0311):
    """Confirms that storage exists for the cluster with the given fingerprint."""

    cluster: str


class CreateStorage(Request[StorageCreated], frozen=True, tag=0x0310):
    """Asks a node to create its metadata member's storage, unless it already exists."""

    cluster: str
    storages: dict[int, str]


class InitialRegisters(Message, frozen=True, tag=0x0321):
    """The response to ``GetInitialRegisters``."""

    # True if the node has storage for the quorum.
    is_here: bool
    # The quorum's initial registers, if they were requested.
    content: bytes | None


class GetInitialRegisters(Request[InitialRegisters], frozen=True, tag=0x0320):
    """Asks whether a node has storage for a quorum, and optionally for its initial registers."""

    cluster: str
    quorum: int
    with_content: bool


class CurrentQuorum(Message, frozen=True, tag=0x0323):
    """The quorum that a node is using."""

    cluster: str
    quorums: Quorums
    # True if the node has confirmed this against the registers since it started.
    is_certain: bool


class GetCurrentQuorum(Request[CurrentQuorum], frozen=True, tag=0x0322):
    """Asks a node which quorum it uses."""


class MemberPortsChecked(Message, frozen=True, tag=0x0325):
    """The response to ``CheckMemberPorts``."""

    # True if the node is accepting connections on its member port.
    is_listening: bool
    failures: tuple[str, ...]


class CheckMemberPorts(Request[MemberPortsChecked], frozen=True, tag=0x0324):
    """Asks a node to listen on its member port temporarily, and to dial the given addresses."""

    addresses: tuple[str, ...]
