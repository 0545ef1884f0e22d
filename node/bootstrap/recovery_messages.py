"""Messages from ``perdure cluster recover`` to the surviving nodes."""

from perdure.cluster.control.presence import AbsentNode
from perdure.cluster.metadata.raft.configuration import Quorum, Quorums
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Message, Request


class Survey(Message, frozen=True, tag=0x0333):
    """A node's identity, the quorum that it uses, and its newest copy of the registers.

    ``storage``: the quorum from which the copy stems, or 0 if there is none. ``term`` and ``index``
    identify the last entry of its Raft log. ``registers`` is encoded like a backup.
    """

    cluster: str
    node: NodeId
    disk: str
    quorums: Quorums
    storage: int = 0
    term: int = 0
    index: int = 0
    registers: bytes = b""


class GetSurvey(Request[Survey], frozen=True, tag=0x0332):
    """Asks a node for its state. It refuses if one of the ``absent`` nodes responds to it."""

    absent: tuple[AbsentNode, ...] = ()


class QuorumAdopted(Message, frozen=True, tag=0x0335):
    """``is_restarting`` is True while the process that used the previous quorum still runs."""

    is_restarting: bool


class AdoptQuorum(Request[QuorumAdopted], frozen=True, tag=0x0334):
    """Makes a node restart with a new quorum, if it still uses the ``known`` one.

    Without ``quorum``, the node only stops offering its present one. ``base`` has the first
    registers, for the node that becomes the voter. ``by`` and ``lost`` are for the audit log.
    """

    known: Quorums
    quorum: Quorum | None = None
    base: bytes | None = None
    by: str = ""
    lost: tuple[str, ...] = ()
