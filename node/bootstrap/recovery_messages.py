"""Messages from ``perdure cluster recover`` to the surviving nodes."""

from perdure.cluster.control.presence import AbsentNode
from perdure.cluster.metadata.raft.configuration import Quorum, Quorums
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.message_codec import Message, Request


class Survey(Message, frozen=True, tag=0x0333):
    """The response to ``GetSurvey``: a node's identity, quorum and newest copy of the registers."""

    cluster: str
    node: NodeId
    disk: str
    quorums: Quorums
    # The number of the quorum that the copy comes from, or 0 if the node has no copy.
    storage: int = 0
    # The term and index of the last entry in the copy's Raft log.
    term: int = 0
    index: int = 0
    # Encoded in the backup format.
    registers: bytes = b""


class GetSurvey(Request[Survey], frozen=True, tag=0x0332):
    """Asks a surviving node for its identity and its copy of the metadata.

    ``absent`` lists the nodes that are presumed lost. As a safety check, the request fails if the
    recipient can still reach any of them.
    """

    absent: tuple[AbsentNode, ...] = ()


class QuorumAdopted(Message, frozen=True, tag=0x0335):
    """The response to ``AdoptQuorum``."""

    # True as long as the process that used the previous quorum is still running.
    is_restarting: bool


class AdoptQuorum(Request[QuorumAdopted], frozen=True, tag=0x0334):
    """Asks a surviving node to switch to a new metadata quorum and restart.

    ``known`` is the quorum configuration that the node reported in its ``Survey``. The request
    fails if the configuration has since changed, for example because of a concurrent recovery.
    """

    known: Quorums
    # If None, the node only withdraws its current quorum.
    quorum: Quorum | None = None
    # The initial registers, sent only to the new voter.
    base: bytes | None = None
    # The operator and the lost nodes, for the audit log.
    by: str = ""
    lost: tuple[str, ...] = ()
