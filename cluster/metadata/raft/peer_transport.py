"""Receives frames from other metadata members, and rejects members with a rolled-back disk."""

from perdure.cluster.metadata.raft.member_api import RaftFrame
from perdure.cluster.metadata.raft.member_service import MemberService
from perdure.cluster.metadata.raft.member_storage import read_peers, write_peers
from perdure.cluster.protocol.message_codec import Peer
from perdure.cluster.protocol.node_names import name_of
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.structured_logging import logger
from perdure.storage.disk import Disk, DiskFullError

log = logger("metadata")


class PeerGenerations:
    """Detects peers whose disk was rolled back, by persisting each peer's latest generation.

    A member increments the generation on its own disk at every start. If it returns with a lower
    generation, or a new process reuses one, it must be running on an older copy of its disk. It has
    then forgotten votes and entries, and must not count towards any quorum.
    """

    def __init__(self, disk: Disk) -> None:
        self._disk = disk
        self._known = read_peers(disk)
        self._reported: set[Peer] = set()

    def accepts(self, peer: Peer) -> bool:
        """Returns whether to accept frames from ``peer``, and records its generation if it is new.

        The peer must be the last process seen, or have a higher generation. A higher generation is
        accepted only once it is stored, so that a crash can't erase the evidence. A restarted peer
        is therefore rejected while our disk is full.
        """
        generation = (peer.generation, peer.incarnation)
        known = self._known.get(peer.node, (0, 0))
        if generation == known:
            return True
        if generation[0] > known[0]:
            try:
                write_peers(self._disk, {**self._known, peer.node: generation})
            except DiskFullError as full:
                # Don't crash, because this member couldn't restart on a full disk. The other
                # members can still form a quorum.
                if peer not in self._reported:
                    self._reported.add(peer)
                    log.error(
                        "metadata.peer.unnoted",
                        peer=peer.node,
                        peer_name=name_of(peer.node),
                        reason=str(full),
                    )
                return False
            self._known[peer.node] = generation
            return True
        if peer not in self._reported:
            self._reported.add(peer)
            log.error(
                "metadata.peer.forgetful",
                peer=peer.node,
                peer_name=name_of(peer.node),
                start=generation[0],
                known=known[0],
            )
        return False


def serve_peers(transport: Transport, service: MemberService, generations: PeerGenerations) -> None:
    """Routes frames and disconnections from other members to the service."""

    def on_frame(peer: Peer, frame: RaftFrame, respond: Respond) -> None:
        service.receive(peer.node, frame.content, lambda: generations.accepts(peer))

    def on_session(peer: Peer, is_up: bool) -> None:
        if not is_up:
            service.disconnect(peer.node)

    transport.serve(RaftFrame, on_frame)
    transport.on_session(on_session)
