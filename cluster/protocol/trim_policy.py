"""Log trimming policy: decides when and how far a partition's log may be trimmed.

The *floor* is the last LSN that the log no longer needs, because it is covered by snapshots or by
the replicas' tables. The log is trimmed to a floor only after that floor has held for the trim
delay, so a replica can still catch up after a brief outage.

Invariant I-24: trim point <= floor <= committed LSN, and the trim point never decreases.

| mode | floor |
| --- | --- |
| none | 0, so nothing is trimmed |
| replicas | the LSN that every replica has in its tables |
| snapshot | the archived LSN, which the oldest retained snapshot covers |
| both | the lower of these two |
| balanced | like both, but ignores dead replicas that have been down too long or lag too far |

Setting ``copies_min`` relaxes two modes for records that are in the tables of at least that many
replicas. ``replicas`` then ignores dead replicas as ``balanced`` does, and they copy tables when
they return. ``balanced`` stops waiting for snapshots once the log is too long: a failing object
store must not fill the disk, because a full disk prevents further snapshots.

In every mode, a record that isn't in a snapshot stays in the log until it is in the tables of
``domains_min`` failure domains. Otherwise, one zone or host could end up with its only copies. If
the cluster can commit while a domain is down, trimming waits for that domain only as long as for a
dead replica, because waiting longer would fill the remaining disks.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from enum import Enum
from typing import assert_never

import msgspec
from msgspec.structs import replace

from perdure.cluster.protocol.failure_detector import ReplicaReport
from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import ClusterMeta, Nodes, ZoneQuorum
from perdure.cluster.protocol.segment_chain import Replicas
from perdure.core.invariant import invariant
from perdure.core.limits import DEAD_REPLICA_LAG_BYTES_MAX, TRIM_DELAY_MS, TRIM_NEW_REPLICA_MS

# A dead replica prevents trimming for at most this long.
DEAD_REPLICA_LAG_MS_MAX = 24 * 3_600_000


class DurabilityMode(Enum):
    """Where a record must be stored before it may be trimmed from the log.

    The values are the names used in the configuration.
    """

    NONE = "none"
    REPLICAS = "replica-set-only"
    SNAPSHOT = "snapshot-only"
    BALANCED = "balanced"
    BOTH = "snapshot-and-replica-set"


class ReplicaDurability(msgspec.Struct, frozen=True, kw_only=True):
    """How much of the log one replica has saved in its tables, as far as this node knows."""

    node: int
    # The last LSN synced to the replica's tables, or 0 if it has never reported one.
    durable_lsn: int
    # How long the replica has been dead, or None if it is alive.
    dead_ms: int | None = None
    # The size of the log that it has yet to read.
    lag_bytes: int = 0
    # Its zone or host, or None if its disk no longer counts.
    domain: str | None = None


class Durability(msgspec.Struct, frozen=True, kw_only=True):
    """How much of a partition's log is committed, in snapshots, and in each replica's tables.

    These positions determine how far the log can safely be trimmed.
    """

    # The last committed record (inclusive).
    committed_lsn: int
    # None if there is no snapshot, or if the object store is violating its guarantees and so can't
    # be relied on for automatic trimming.
    archived_lsn: int | None
    replicas: Sequence[ReplicaDurability]
    # The number of zones or hosts whose tables must contain a record.
    domains_min: int = 1


class TrimPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """The settings for trimming a log."""

    mode: DurabilityMode
    # How many replicas must have a record in their tables before trimming may stop waiting for dead
    # replicas (in ``REPLICAS`` mode) or snapshots (in ``BALANCED`` mode). None waits forever.
    copies_min: int | None = None
    delay_ms: int = TRIM_DELAY_MS


class TrimStatistics(msgspec.Struct, frozen=True):
    """Trimming statistics for a partition that this node leads."""

    partition: int
    # The number of committed records that haven't been trimmed.
    held_records: int
    # The time since the floor last moved.
    floor_age_ms: int


class TrimFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What a partition's leader knows when it considers trimming the log."""

    cluster: ClusterMeta
    nodes: Nodes
    replicas: Replicas
    # The latest report from each replica's current process, if it has sent one.
    reports: Mapping[NodeId, ReplicaReport | None]
    # How long each dead node has been gone.
    dead_ms: Mapping[NodeId, int]
    committed_lsn: int
    archived_lsn: int | None
    # The size of this node's log, for all partitions.
    log_bytes: int
    is_disk_full: bool
    # Whether the log holds erased data that must be removed soon.
    is_urgent: bool


def adapt_policy(configured: TrimPolicy, facts: TrimFacts) -> TrimPolicy:
    """Adapts the configured policy to the cluster's size and to pending erasures.

    To preserve redundancy, ``copies_min`` is the log's replication factor, capped at the intended
    number of replicas.
    """
    delay_ms = configured.delay_ms
    return replace(
        configured,
        copies_min=min(facts.cluster.replication, _replicas_wanted(facts)),
        delay_ms=min(delay_ms, TRIM_NEW_REPLICA_MS) if facts.is_urgent else delay_ms,
    )


def gather_durability(policy: TrimPolicy, facts: TrimFacts) -> Durability:
    """Returns the positions that trimming may rely on.

    The tables of an under-replicated partition don't count, because without a snapshot, its future
    replicas need the log.
    """
    domains = failure_domains(facts.nodes)
    # All partitions share one disk, so the size of the whole log is a proxy for a replica's lag.
    lag_bytes = DEAD_REPLICA_LAG_BYTES_MAX + 1 if facts.is_disk_full else facts.log_bytes

    def describe(node: NodeId) -> ReplicaDurability:
        report = facts.reports.get(node)
        return ReplicaDurability(
            node=node,
            durable_lsn=report.durable_lsn if report is not None else 0,
            dead_ms=facts.dead_ms.get(node),
            lag_bytes=lag_bytes,
            domain=domains.get(node),
        )

    is_replicated = len(facts.replicas.current) >= _replicas_wanted(facts)
    return Durability(
        committed_lsn=facts.committed_lsn,
        archived_lsn=facts.archived_lsn,
        replicas=[describe(node) for node in facts.replicas.all_nodes] if is_replicated else [],
        domains_min=required_domains(
            policy,
            [describe(node) for node in domains],
            has_zone_quorum=facts.cluster.zone_quorum is ZoneQuorum.ON,
        ),
    )


def trim_floor(policy: TrimPolicy, durability: Durability) -> int:
    """Returns the highest LSN that the policy allows to be trimmed, or 0."""
    return min(*_bounds(policy, durability), _lsn_of_domains(durability), durability.committed_lsn)


def failure_domains(nodes: Nodes) -> dict[NodeId, str]:
    """Maps each node that can hold tables to its failure domain.

    The domain is the node's zone, or its host if there is only one zone. Nodes that are down are
    included until they are drained or their disks are marked lost. If there are several zones, a
    node without a zone is left out, because it may be in any of them.
    """
    usable = {n: value for n, value in nodes.items() if value.may_work and not value.is_disk_lost}
    zones = {node: value.zone for node, value in usable.items() if value.zone}
    if len(set(zones.values())) > 1:
        return zones
    return {node: value.host_name for node, value in usable.items()}


def required_domains(
    policy: TrimPolicy, nodes: Sequence[ReplicaDurability], *, has_zone_quorum: bool
) -> int:
    """Returns how many zones or hosts must have a record in their tables before it is trimmed.

    ``nodes`` must also include the nodes that don't hold this partition's tables.
    """
    domains = {each.domain for each in nodes if has_zone_quorum or _is_required(each)} - {None}
    return min(2, len(domains), policy.copies_min or 1)


def _replicas_wanted(facts: TrimFacts) -> int:
    """Returns how many replicas a partition should have, limited by the number of nodes."""
    workers = sum(node.may_work for node in facts.nodes.values())
    return min(facts.cluster.partition_replicas, workers)


def _lsn_of_domains(durability: Durability) -> int:
    """Returns the last LSN that is in a snapshot, or in the tables of enough zones or hosts.

    If ``domains_min`` is at most 1, this rule doesn't apply and the committed LSN is returned.
    """
    if durability.domains_min <= 1:
        return durability.committed_lsn
    newest: dict[str, int] = {}
    for replica in durability.replicas:
        if replica.domain is not None:
            newest[replica.domain] = max(newest.get(replica.domain, 0), replica.durable_lsn)
    held = sorted(newest.values(), reverse=True)[durability.domains_min - 1 :]
    return max(durability.archived_lsn or 0, *held[:1], 0)


def _bounds(policy: TrimPolicy, durability: Durability) -> list[int]:
    archived = durability.archived_lsn or 0
    all_replicas = min((replica.durable_lsn for replica in durability.replicas), default=0)
    match policy.mode:
        case DurabilityMode.NONE:
            return [0]
        case DurabilityMode.REPLICAS:
            if policy.copies_min is None:
                return [all_replicas]
            return [
                _lsn_of_copies(policy.copies_min, durability),
                *_required_lsns(durability),
            ]
        case DurabilityMode.SNAPSHOT:
            return [archived]
        case DurabilityMode.BOTH:
            return [archived, all_replicas]
        case DurabilityMode.BALANCED:
            if policy.copies_min is not None and _is_log_too_long(durability):
                archived = max(archived, _lsn_of_copies(policy.copies_min, durability))
            return [archived, *_required_lsns(durability)]
        case _ as unreachable:
            assert_never(unreachable)


def _is_log_too_long(durability: Durability) -> bool:
    """Returns whether any replica's backlog exceeds ``DEAD_REPLICA_LAG_BYTES_MAX``."""
    return any(item.lag_bytes > DEAD_REPLICA_LAG_BYTES_MAX for item in durability.replicas)


def _lsn_of_copies(copies: int, durability: Durability) -> int:
    """Returns the last LSN that at least ``copies`` replicas have in their tables."""
    held = sorted((replica.durable_lsn for replica in durability.replicas), reverse=True)
    return held[copies - 1] if len(held) >= copies else 0


def _required_lsns(durability: Durability) -> list[int]:
    return [replica.durable_lsn for replica in durability.replicas if _is_required(replica)]


def _is_required(replica: ReplicaDurability) -> bool:
    """Returns whether trimming must still wait for this replica."""
    return replica.dead_ms is None or (
        replica.dead_ms <= DEAD_REPLICA_LAG_MS_MAX
        and replica.lag_bytes <= DEAD_REPLICA_LAG_BYTES_MAX
    )


class TrimCore:
    """The state machine that decides when and how far to trim one partition's log.

    A record is trimmed only after it has been unneeded for the policy's trim delay. Failovers and
    restarts reset that delay, so a node in a crash loop could prevent trimming until every disk is
    full. Once the log is too long, only the minimum delay applies.
    """

    def __init__(self, policy: TrimPolicy, trimmed_lsn: int) -> None:
        self.policy = policy
        self.trimmed_lsn = trimmed_lsn
        self._last_step_ms: int | None = None
        # Pairs of (time first seen, floor), ascending in both.
        self._floors: deque[tuple[int, int]] = deque()

    def step(self, now_ms: int, durability: Durability) -> int | None:
        """Advances ``trimmed_lsn`` if more of the log may be trimmed, and returns its new value.

        The caller should trim up to and including that LSN. Returns None if there is nothing new to
        trim. Call this periodically, with ``now_ms`` from a monotonic clock.
        """
        invariant(
            self._last_step_ms is None or now_ms >= self._last_step_ms,
            "the trim clock only grows",
            now_ms=now_ms,
            before_ms=self._last_step_ms,
        )
        self._last_step_ms = now_ms
        floor = trim_floor(self.policy, durability)
        # The floor falls if a replica is added or the archive is lost, which invalidates higher
        # floors. The lower floor has held all along, so it inherits their earliest timestamp.
        first_seen_ms = now_ms
        while self._floors and self._floors[-1][1] > floor:
            first_seen_ms = self._floors.pop()[0]
        if not self._floors or self._floors[-1][1] < floor:
            self._floors.append((first_seen_ms, floor))
        delay_ms = self.policy.delay_ms
        if _is_log_too_long(durability):
            delay_ms = min(delay_ms, TRIM_NEW_REPLICA_MS)
        due = 0
        while self._floors and now_ms - self._floors[0][0] >= delay_ms:
            due = self._floors[0][1]
            if len(self._floors) == 1:
                break  # Keep the current floor, or its delay would restart.
            self._floors.popleft()
        if due <= self.trimmed_lsn:
            return None
        invariant(
            due <= floor <= durability.committed_lsn,
            "nothing is trimmed above the floor (I-24)",
            due=due,
            floor=floor,
            committed=durability.committed_lsn,
        )
        self.trimmed_lsn = due
        return due

    @property
    def floor_age_ms(self) -> int:
        """Milliseconds since the highest LSN that may be trimmed (the *floor*) last moved."""
        if not self._floors or self._last_step_ms is None:
            return 0
        return self._last_step_ms - self._floors[-1][0]
