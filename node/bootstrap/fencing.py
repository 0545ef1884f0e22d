"""Fencing: stops a removed node, even if the node's own metadata is stale.

Nodes exchange their lists of removed nodes, and ``cluster/protocol/fencing.py`` decides whether
either side must stop. Each node also saves the list in its data directory, so it can answer peers
before reading the metadata. The saved list also keeps a removed node from serving after a restart.
"""

import asyncio
from collections.abc import Callable, Iterable

import msgspec

from perdure.cluster.protocol.fencing import (
    CompareRemovals,
    Removals,
    Verdict,
    addresses_to_ask,
    judge,
)
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.message_codec import GUEST, Peer
from perdure.cluster.transport.fabric import Fabric
from perdure.cluster.transport.interface import Respond, Transport
from perdure.core.clock import Clock
from perdure.core.errors import DataDirectoryForeign, NodeReplaced, PerdureError
from perdure.core.structured_logging import logger
from perdure.core.task_supervisor import Supervisor
from perdure.storage.data_directory import read_marker
from perdure.storage.disk import Disk

log = logger("membership")

REMOVALS_FILE = "removals"
# How often a node compares removals with the nodes that it has no session with.
FENCING_CHECK_MS = 2_000

_TIMEOUT_S = 2.0
_REJOIN = "To rejoin as a new node, empty its data directory and start it again"


def read_removals(disk: Disk) -> Removals:
    """Reads the node's identity and the known node removals from a data directory."""
    marker = read_marker(disk)
    if marker is None:
        return Removals("", GUEST, "", {})
    removed: dict[NodeId, int] = {}
    if disk.exists(REMOVALS_FILE):
        removed = msgspec.json.decode(disk.read_file(REMOVALS_FILE), type=dict[NodeId, int])
    return Removals(marker.fingerprint, NodeId(marker.node_id), marker.node, removed)


def check_not_removed(disk: Disk) -> None:
    """Raises ``DataDirectoryForeign`` if the data directory shows that this node was removed."""
    known = read_removals(disk)
    if known.node in known.removed:
        raise DataDirectoryForeign(
            f"the data directory belongs to {known.name}, which was removed from the cluster. "
            f"{_REJOIN}"
        )


class Fencing:
    """Stops the process if this node has been removed from the cluster.

    The node finds out by comparing lists of removed nodes with its peers.
    """

    def __init__(self, disk: Disk, clock: Clock, supervisor: Supervisor) -> None:
        self._disk = disk
        self._clock = clock
        self._supervisor = supervisor
        self._mine = read_removals(disk)
        self._nodes: Nodes = {}
        self._reported: set[NodeId] = set()

    def serve(self, transport: Transport) -> None:
        """Serves ``CompareRemovals`` requests.

        Guests (peers that haven't joined the cluster) may also send them, because a removed node
        can't connect as a member.
        """

        def compare(_: Peer, request: CompareRemovals, respond: Respond) -> None:
            respond(self._mine)
            self._compare(request.removals)

        self._mine = read_removals(self._disk)  # a new node has an identity only after joining
        transport.serve(CompareRemovals, compare, guests=True)

    def on_nodes(self, nodes: Nodes) -> None:
        """Updates and saves the list of removed nodes when the cluster's membership changes."""
        self._nodes = nodes
        me = self._mine.node
        kept = {n: at for n, at in self._mine.removed.items() if n == me or n not in nodes}
        self._record(kept | {n: each.removed_at_ms for n, each in nodes.items() if each.is_removed})

    async def ask(self, guest: Transport, addresses: Iterable[str]) -> set[str]:
        """Exchanges lists of removed nodes with the peers at ``addresses``.

        Returns the names of the peers that have been removed and must stop. Peers that don't
        respond are skipped.

        Raises:
            NodeReplaced: This node was removed.
        """

        async def request(address: str) -> Removals | None:
            try:
                return await guest.request_at(address, CompareRemovals(self._mine), _TIMEOUT_S)
            except PerdureError:
                return None

        answers = [each for each in await asyncio.gather(*map(request, addresses)) if each]
        fenced = {each.name for each in answers if self._compare(each)}
        if isinstance(self._supervisor.failure, NodeReplaced):
            raise self._supervisor.failure
        return fenced

    async def run(self, transport: Transport, make_guest: Callable[[], Fabric]) -> None:
        """Periodically exchanges lists of removed nodes with the peers that aren't connected.

        Runs until it is cancelled, or until this node learns that it has been removed.
        """
        guest: Fabric | None = None
        try:
            while self._supervisor.failure is None:
                await asyncio.sleep(FENCING_CHECK_MS / 1000)
                connected = {self._mine.node, *filter(transport.session, self._nodes)}
                if addresses := addresses_to_ask(self._nodes, connected, self._clock.now_ms()):
                    guest = guest or make_guest()
                    await self.ask(guest, addresses)
        except NodeReplaced:
            return  # already reported to the supervisor
        finally:
            if guest is not None:
                await guest.aclose()

    def _compare(self, theirs: Removals) -> bool:
        """Decides whether this node or a peer must stop, given the peer's list of removed nodes.

        Returns True if the peer must stop. If this node must stop, its removal is saved and the
        process is shut down.
        """
        mine = self._mine
        verdict = judge(mine, theirs)
        if verdict in (Verdict.FENCED, Verdict.LOST_FORK):
            self._record({**mine.removed, mine.node: theirs.removed[mine.node]})
            self._supervisor.fail(NodeReplaced(_explain(verdict, mine.name, theirs.name)))
        elif verdict is Verdict.WON_FORK and theirs.node not in self._reported:
            self._reported.add(theirs.node)
            log.error("membership.fork.detected", other=theirs.name)
        return verdict in (Verdict.OTHER_FENCED, Verdict.WON_FORK)

    def _record(self, removed: dict[NodeId, int]) -> None:
        if removed == self._mine.removed:
            return
        self._mine = msgspec.structs.replace(self._mine, removed=removed)
        try:
            self._disk.replace(REMOVALS_FILE, msgspec.json.encode(removed))
        except OSError as error:  # If the disk is merely full, the peers will tell the node again.
            log.warning("membership.removals.unsaved", reason=error)


def _explain(verdict: Verdict, me: str, other: str) -> str:
    if verdict is Verdict.FENCED:
        return (
            f"{me} was removed from the cluster, and {other} has continued without it, so it "
            f"stops serving. {_REJOIN}"
        )
    return (
        f"both sides of a network partition were recovered. {me} was removed from the cluster "
        f"first, so it stops serving and {other} continues. Calls that this side has acknowledged "
        f"since then exist only in its data directories: keep a copy of them. {_REJOIN}"
    )
