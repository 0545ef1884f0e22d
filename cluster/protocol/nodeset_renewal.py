"""Nodeset renewal: decides when to move a partition's log to a better set of replicas.

A log segment's replicas (its *nodeset*) are chosen when the segment is opened. To take advantage of
a new node or stop relying on a lost one, the leader has to open a new segment.
"""

from collections.abc import Callable, Collection

import msgspec

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import ClusterMeta, Nodes, ZoneQuorum
from perdure.cluster.protocol.nodesets import (
    LogCandidate,
    NodesetRequest,
    choose_nodeset,
    log_candidates,
    rate,
)
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.cluster.protocol.segment_chain import PartitionMeta, SegmentMeta

# The backoff after a renewal that didn't improve the nodeset, which happens if the leader sees the
# cluster differently. It is long because every renewal briefly stalls calls.
NODESET_RETRY_MS = 5 * 60 * 1000
# The maximum number of nodesets rated per round. Each rating takes up to half a millisecond.
NODESET_RATINGS_MAX = 64


class _Servers(msgspec.Struct, frozen=True):
    """The cluster settings and candidate log servers from which nodesets are chosen."""

    cluster: ClusterMeta
    # As a leader would see them right now.
    now: list[LogCandidate]
    # With brief outages ignored, so that a restart doesn't trigger renewals.
    lasting: list[LogCandidate]


class _Verdict(msgspec.Struct, frozen=True):
    """A cached decision on whether the segment of ``epoch`` could have a better nodeset.

    ``not_before`` is the earliest time at which the segment may be replaced.
    """

    request: NodesetRequest
    epoch: int
    is_improvable: bool
    not_before: int = 0


def nodeset_request(
    cluster: ClusterMeta, partition: int, meta: PartitionMeta, leader: NodeId
) -> NodesetRequest:
    """Returns the requirements for the next segment that ``leader`` opens."""
    return NodesetRequest(
        partition=partition,
        leader=leader,
        replication=cluster.replication,
        spans_zones=cluster.zone_quorum is ZoneQuorum.ON,
        tables=meta.replicas.current,
        previous=meta.chain[-1].rule.nodes if meta.chain else (),
    )


def has_outdated_zones(cluster: ClusterMeta, nodes: Nodes, segment: SegmentMeta) -> bool:
    """Returns whether the segment's recorded zones are out of date.

    This happens if the zone quorum setting or a member's zone changes after the segment opens.
    """
    if cluster.zone_quorum is not ZoneQuorum.ON:
        return bool(segment.zones)
    return segment.zones != tuple(nodes[m.node].zone for m in segment.nodeset if m.node in nodes)


class NodesetRenewal:
    """Finds open segments whose leaders could now choose a better nodeset. Results are cached."""

    def __init__(self) -> None:
        self._servers: _Servers | None = None
        self._verdicts: dict[int, _Verdict] = {}
        self._choices: dict[int, tuple[NodesetRequest, QuorumRule | None]] = {}
        self._ratings_left = 0  # in this round

    def update(
        self,
        cluster: ClusterMeta,
        nodes: Nodes,
        is_alive: Callable[[NodeId], bool],
        lost: Collection[NodeId],
    ) -> None:
        """Updates the known log servers. Call this before each round of controller decisions.

        ``lost`` lists the nodes that have been dead long enough to be replaced.
        """
        lasting = log_candidates(nodes, lambda node: node not in lost)
        servers = _Servers(cluster, log_candidates(nodes, is_alive), lasting)
        self._ratings_left = NODESET_RATINGS_MAX
        if servers != self._servers:
            self._servers = servers
            self._verdicts.clear()
            self._choices.clear()

    def next_size(self, partition: int, meta: PartitionMeta) -> int:
        """Returns how many replicas a new segment would have, or 0 if none could be opened."""
        ideal = self._choose(self._request(partition, meta))
        return len(ideal.nodeset) if ideal is not None else 0

    def is_due(self, now: int, partition: int, meta: PartitionMeta) -> bool:
        """Returns whether the partition's open segment is due to be replaced.

        A segment is replaced to get a better nodeset, or to reach the configured number of copies.
        Results are cached. At most ``NODESET_RATINGS_MAX`` segments are evaluated after each
        ``update``, and any others are reported as not due for now.
        """
        opened, known = meta.chain[-1], self._verdicts.get(partition)
        request = self._request(partition, meta)
        if known is None or (known.request, known.epoch) != (request, opened.epoch):
            if not self._ratings_left:
                return False
            self._ratings_left -= 1
            has_failed = known is not None and known.is_improvable and known.request == request
            known = self._verdicts[partition] = _Verdict(
                request,
                opened.epoch,
                self._is_improvable(request, opened),
                now + NODESET_RETRY_MS if has_failed else now,
            )
        return known.is_improvable and now >= known.not_before

    def _is_improvable(self, request: NodesetRequest, opened: SegmentMeta) -> bool:
        assert self._servers is not None
        ideal = self._choose(request)
        if ideal is None:
            return False
        copies_max = request.replication + 1 if request.spans_zones else ideal.replication
        if not request.replication <= opened.replication <= copies_max:
            return True
        lasting, tables = self._servers.lasting, request.tables
        new, old = rate(ideal, lasting, tables), rate(opened.rule, lasting, tables)
        # An extra copy that gains nothing remains after the number of copies has been lowered.
        return new > old or (new == old and ideal.replication < opened.replication)

    def _request(self, partition: int, meta: PartitionMeta) -> NodesetRequest:
        assert self._servers is not None
        leader = meta.chain[-1].writer.node
        request = nodeset_request(self._servers.cluster, partition, meta, leader)
        return msgspec.structs.replace(request, previous=())

    def _choose(self, request: NodesetRequest) -> QuorumRule | None:
        assert self._servers is not None
        known = self._choices.get(request.partition)
        if known is None or known[0] != request:
            known = request, choose_nodeset(request, self._servers.now)
            self._choices[request.partition] = known
        return known[1]
