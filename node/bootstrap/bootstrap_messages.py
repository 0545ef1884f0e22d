"""The messages that nodes exchange to create metadata members and agree on the current quorum."""

from msgspec.structs import replace

from perdure.cluster.metadata.raft.configuration import Quorum, Quorums
from perdure.cluster.protocol.message_codec import Message, Request


class StorageCreated(Message, frozen=True, tag=0x0311):
    """The response to ``CreateStorage``. ``cluster`` is the cluster's fingerprint (unique ID)."""

    cluster: str


class CreateStorage(Request[StorageCreated], frozen=True, tag=0x0310):
    """Asks a voter of a new cluster to create its Raft storage, unless it already has.

    ``cluster`` is the cluster's fingerprint, and ``storages`` maps member numbers to storage IDs.
    """

    cluster: str
    storages: dict[int, str]


class InitialRegisters(Message, frozen=True, tag=0x0321):
    """The response to ``GetInitialRegisters``."""

    # True if the node has storage for the quorum.
    is_here: bool
    # The quorum's initial registers, if they were requested.
    content: bytes | None


class GetInitialRegisters(Request[InitialRegisters], frozen=True, tag=0x0320):
    """Asks whether a node has created its Raft storage for the given metadata quorum.

    If ``with_content`` is set, the response also includes the quorum's initial metadata. Another
    new voter can then start from the same data.
    """

    cluster: str
    quorum: int
    with_content: bool


class CurrentQuorum(Message, frozen=True, tag=0x0323):
    """The response to ``GetCurrentQuorum``: the metadata quorum that the node is using."""

    cluster: str
    quorums: Quorums
    # True if the node has confirmed this against the registers since it started.
    is_certain: bool
    # The current quorum's members, ordered by member number.
    voters: tuple[str, ...] = ()

    def ordered_quorum(self) -> Quorum | None:
        """Returns the current quorum, with its members in their original order.

        The order determines the member numbers, but protobuf maps don't preserve order. Returns
        None if the quorum or its order is unknown.
        """
        current = self.quorums.current
        if current is None or not self.voters:
            return None
        return replace(current, members={name: current.members[name] for name in self.voters})


class GetCurrentQuorum(Request[CurrentQuorum], frozen=True, tag=0x0322):
    """Asks a node which quorum it uses."""


class MemberPortsChecked(Message, frozen=True, tag=0x0325):
    """The response to ``CheckMemberPorts``."""

    # True if the node is accepting connections on its member port.
    is_listening: bool
    failures: tuple[str, ...]


class CheckMemberPorts(Request[MemberPortsChecked], frozen=True, tag=0x0324):
    """Asks a prospective voter to test its connections to the metadata members.

    Members reach each other on a dedicated port. The node listens on that port temporarily, and
    tries to connect to each of ``addresses``.
    """

    addresses: tuple[str, ...]
