"""Decides how far a partition's log may be trimmed, and when.

The *floor* is the last LSN that the log no longer needs, because snapshots or the replicas' tables
have it. The log is trimmed up to the floor only after the floor has stood for the trim delay. A
replica that was briefly away therefore still finds its records.

Invariant I-24: trim point <= floor <= committed LSN, and the trim point never falls.

| mode | floor |
| --- | --- |
| none | 0: nothing is trimmed |
| replicas | the LSN that every replica has in its tables |
| snapshot | the archived LSN: what the oldest retained snapshot has |
| both | the lower of these two |
| balanced | as both, but without dead replicas that are away for too long or lag too far |

If the policy sets ``copies_min``, a record must be in the tables of at least that many replicas,
and two modes differ. ``replicas`` ignores dead replicas as ``balanced`` does; they copy tables from
others when they return. ``balanced`` needs no snapshot once the log is too long: a failing object
store must not fill the disk, because a full disk prevents further snapshots.

In every mode, a record that no snapshot has stays in the log until the tables of ``domains_min``
failure domains have it. Otherwise one zone or host could end up with its only copies. If the
cluster commits without a domain that is down, that domain counts only as long as a dead replica
does: it has none of the new records, and waiting for it would fill the disks that have them.
"""

from collections import deque
from collections.abc import Sequence
from enum import Enum
from typing import assert_never

import msgspec

from perdure.cluster.protocol.log_types import NodeId
from perdure.cluster.protocol.membership import Nodes
from perdure.core.invariant import invariant
from perdure.core.limits import DEAD_REPLICA_LAG_BYTES_MAX, TRIM_DELAY_MS

# A dead replica prevents trimming for at most this long.
DEAD_REPLICA_LAG_MS_MAX = 24 * 3_600_000


class DurabilityMode(Enum):
    """The places that must have a record before the log may delete it, named as in the settings."""

    NONE = "none"
    REPLICAS = "replica-set-only"
    SNAPSHOT = "snapshot-only"
    BALANCED = "balanced"
    BOTH = "snapshot-and-replica-set"


class ReplicaDurability(msgspec.Struct, frozen=True, kw_only=True):
    """The durability of one current replica, as far as this node knows.

    ``durable_lsn`` is the last LSN that is synced to its tables, or 0 if it never reported one.
    ``dead_ms`` is how long it has been dead, or None if it is alive. ``lag_bytes`` is how much log
    it still has to read. ``domain`` is its zone or host, or None if its disk no longer counts.
    """

    node: int
    durable_lsn: int
    dead_ms: int | None = None
    lag_bytes: int = 0
    domain: str | None = None


class Durability(msgspec.Struct, frozen=True, kw_only=True):
    """The durability of a partition's records at one moment.

    ``archived_lsn`` is None without a snapshot, and also while the object store breaks its
    guarantees: automatic trimming must not rely on it then. ``committed_lsn`` is inclusive.
    ``domains_min`` is the number of zones or hosts whose tables must have a record.
    """

    committed_lsn: int
    archived_lsn: int | None
    replicas: Sequence[ReplicaDurability]
    domains_min: int = 1


class TrimPolicy(msgspec.Struct, frozen=True, kw_only=True):
    """Rules for trimming a log.

    The floor waits for a dead replica until one of its limits is exceeded. ``copies_min`` is how
    many replicas must have a record in their tables before the log stops waiting for dead replicas
    (mode ``REPLICAS``) or for snapshots (``BALANCED``). With None it always waits.
    """

    mode: DurabilityMode
    copies_min: int | None = None
    delay_ms: int = TRIM_DELAY_MS


class TrimStatistics(msgspec.Struct, frozen=True):
    """Trimming of a partition that this node leads.

    ``held_records`` counts committed records that are not trimmed. ``floor_age_ms`` is how long the
    floor has not moved.
    """

    partition: int
    held_records: int
    floor_age_ms: int


def trim_floor(policy: TrimPolicy, durability: Durability) -> int:
    """Returns the last LSN that the log no longer needs, or 0."""
    return min(*_bounds(policy, durability), _lsn_of_domains(durability), durability.committed_lsn)


def failure_domains(nodes: Nodes) -> dict[NodeId, str]:
    """Returns the zone of each node that can hold tables, or its host if there is only one zone.

    Nodes that are down are included until they are drained or their disks are marked lost. Among
    several zones, a node without a zone is left out, because it may be in any of them.
    """
    usable = {n: value for n, value in nodes.items() if value.may_work and not value.is_disk_lost}
    zones = {node: value.zone for node, value in usable.items() if value.zone}
    if len(set(zones.values())) > 1:
        return zones
    return {node: value.host_name for node, value in usable.items()}


def required_domains(
    policy: TrimPolicy, nodes: Sequence[ReplicaDurability], *, has_zone_quorum: bool
) -> int:
    """Returns ``Durability.domains_min``. ``nodes`` has every node, with or without tables."""
    domains = {each.domain for each in nodes if has_zone_quorum or _is_required(each)} - {None}
    return min(2, len(domains), policy.copies_min or 1)


def _lsn_of_domains(durability: Durability) -> int:
    """Returns the last LSN that survives the loss of a failure domain without the log."""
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
    """True if the log is longer than a dead replica may lag."""
    return any(item.lag_bytes > DEAD_REPLICA_LAG_BYTES_MAX for item in durability.replicas)


def _lsn_of_copies(copies: int, durability: Durability) -> int:
    """Returns the last LSN that at least ``copies`` replicas have in their tables."""
    held = sorted((replica.durable_lsn for replica in durability.replicas), reverse=True)
    return held[copies - 1] if len(held) >= copies else 0


def _required_lsns(durability: Durability) -> list[int]:
    return [replica.durable_lsn for replica in durability.replicas if _is_required(replica)]


def _is_required(replica: ReplicaDurability) -> bool:
    """True unless the replica is dead, and away for too long or too far behind."""
    return replica.dead_ms is None or (
        replica.dead_ms <= DEAD_REPLICA_LAG_MS_MAX
        and replica.lag_bytes <= DEAD_REPLICA_LAG_BYTES_MAX
    )


class TrimCore:
    """Follows the floor of one partition and decides when to trim up to it."""

    def __init__(self, policy: TrimPolicy, trimmed_lsn: int) -> None:
        self.policy = policy
        self.trimmed_lsn = trimmed_lsn
        self._last_step_ms: int | None = None
        # (when it was first seen, floor): both grow.
        self._floors: deque[tuple[int, int]] = deque()

    def step(self, now_ms: int, durability: Durability) -> int | None:
        """Returns a new trim point (inclusive), or None. ``now_ms`` must not go back."""
        invariant(
            self._last_step_ms is None or now_ms >= self._last_step_ms,
            "the trim clock only grows",
            now_ms=now_ms,
            before_ms=self._last_step_ms,
        )
        self._last_step_ms = now_ms
        floor = trim_floor(self.policy, durability)
        # If the floor falls (a new replica, a lost archive), higher floors are void. The lower one
        # counts as seen since the first of them.
        first_seen_ms = now_ms
        while self._floors and self._floors[-1][1] > floor:
            first_seen_ms = self._floors.pop()[0]
        if not self._floors or self._floors[-1][1] < floor:
            self._floors.append((first_seen_ms, floor))
        due = 0
        while self._floors and now_ms - self._floors[0][0] >= self.policy.delay_ms:
            due = self._floors[0][1]
            if len(self._floors) == 1:
                break  # keep it: otherwise its delay would start again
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
        """Milliseconds since the floor last moved."""
        if not self._floors or self._last_step_ms is None:
            return 0
        return self._last_step_ms - self._floors[-1][0]
