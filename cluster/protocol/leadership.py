"""Leader election: decides when a node claims a partition, leads it and steps down.

    idle → bootstrapping → following → claiming → recovering → candidate → leader → draining
                               ↑___________________________________________________________|

A claim alone never deposes a leader, which continues until its segment is sealed or the chain shows
a later one. A node claims a partition only if it considers the partition vacant: the open segment's
writer is gone, has stepped down or hasn't been seen leading for a long time, and no other live node
has a recent claim. A takeover by nomination therefore requires two failure detectors to agree, the
controller's and the nominee's.

To an isolated node, every leader appears to be gone, and its claims succeed as soon as the network
heals. A node therefore checks again between claiming and sealing (``check_claim``).

A takeover can also be abandoned after sealing only some replicas. The leader could still commit,
but not after losing another replica, so it finishes that takeover itself.

A node leads only after it has applied its own announcement (I-14), and only in the epoch of the
segment that it opened. The epochs in which it leads strictly increase.
"""

from enum import Enum

import msgspec

from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.failure_detector import (
    FailureDetector,
    NodeState,
    ReplicaReport,
    Role,
)
from perdure.cluster.protocol.leader_zones import succession
from perdure.cluster.protocol.log_types import NodeId, Writer
from perdure.cluster.protocol.membership import Nodes
from perdure.cluster.protocol.message_codec import Message
from perdure.cluster.protocol.segment_chain import Claim, PartitionMeta
from perdure.core.invariant import invariant
from perdure.core.limits import (
    CLAIM_TIMEOUT_MS,
    CUT_OFF_PAUSE_MS,
    CUT_OFF_RESIGN_MS,
    HAND_OVER_MS,
    NOMINATION_GRACE_MS,
    NOMINATION_VALID_MS,
)

# Claims are staggered by this much per rank, so that replicas don't compete.
CLAIM_RANK_WAIT_MS = 500
# How long a node that hears only a minority waits for the leader to reappear, once it can reach the
# metadata. This is long enough to reconnect after a network partition.
CLAIM_RECHECK_MS = 6_000
# The bounds of the exponential backoff after a failed claim.
CLAIM_BACKOFF_MS_INITIAL = 500
CLAIM_BACKOFF_MS_MAX = 10_000


class ReplicaState(Enum):
    """The state of a partition on this node."""

    IDLE = "idle"
    BOOTSTRAPPING = "bootstrapping"
    FOLLOWING = "following"
    CLAIMING = "claiming"
    RECOVERING = "recovering"
    CANDIDATE = "candidate"
    LEADER = "leader"
    DRAINING = "draining"
    BROKEN = "broken"


class Nominated(Message, frozen=True, tag=0x0202):
    """Sent by the controller to ask a replica to claim the partition.

    The replica does so only if the partition is vacant and still in ``epoch``.
    """

    partition: int
    epoch: int


class HandOver(Message, frozen=True, tag=0x0203):
    """Sent by the controller to ask the leader of ``epoch`` to transfer leadership."""

    partition: int
    to: NodeId
    epoch: int


class Offered(Message, frozen=True, tag=0x0204):
    """Sent by an outgoing leader to tell its successor to claim the partition immediately.

    The sender led the partition in ``epoch``, and has already sealed its log segment.
    """

    partition: int
    epoch: int


_TAKING_OVER = (ReplicaState.CLAIMING, ReplicaState.RECOVERING)
_WRITING = (ReplicaState.CANDIDATE, ReplicaState.LEADER, ReplicaState.DRAINING)


class Bootstrap(msgspec.Struct, frozen=True):
    """Tells the caller to restore, copy or create the tables, and then call ``on_bootstrapped``."""


class Follow(msgspec.Struct, frozen=True):
    """Tells the caller to start reading the partition's log and applying it to the tables."""


class Retire(msgspec.Struct, frozen=True):
    """Tells the caller to stop following the log and delete the partition's tables.

    This happens once the node is no longer one of the partition's replicas.
    """


class TakeOver(msgspec.Struct, frozen=True):
    """Tells the caller to take over the partition's log, if its epoch is still ``seen_epoch``.

    The caller reports progress with ``on_claimed`` and then ``on_opened``, or failure with
    ``on_takeover_failed``.
    """

    seen_epoch: int
    reason: str


class Abandon(msgspec.Struct, frozen=True):
    """Tells the caller to cancel the takeover in progress and ignore its result."""


class Announce(msgspec.Struct, frozen=True):
    """Tells the caller to append the record that announces this node as the leader of ``epoch``.

    This is the new segment's first record. Once it has been applied, call ``on_announced``.
    """

    epoch: int


class Lead(msgspec.Struct, frozen=True):
    """Tells the caller to start a leader's work: timers, invocations, the outbox and responses."""

    epoch: int


class Pause(msgspec.Struct, frozen=True):
    """Tells the caller to pause or resume the dispatch of new invocation attempts.

    A leader pauses while it is cut off from the other nodes or can't commit.
    """

    is_paused: bool


class Drain(msgspec.Struct, frozen=True):
    """Tells the caller to finish writing, so that leadership can be handed over to ``to``.

    The caller stops accepting new records, waits for the pending ones to commit, seals the segment,
    and then calls ``on_drained``.
    """

    to: NodeId


class Offer(msgspec.Struct, frozen=True):
    """Tells the caller to send ``Offered`` to the node ``to``, inviting it to take over."""

    to: NodeId
    epoch: int


class StepDown(msgspec.Struct, frozen=True):
    """Tells the caller to stop leading and become a follower.

    Records that are still pending may or may not be committed.
    """

    epoch: int
    reason: str


Effect = (
    Bootstrap
    | Follow
    | Retire
    | TakeOver
    | Abandon
    | Announce
    | Lead
    | Pause
    | Drain
    | Offer
    | StepDown
)


class LeadershipCore:
    """The leadership state machine for one partition on this node.

    It does no I/O. Its event methods return effects, which the caller must carry out.

    Times are monotonic milliseconds, and ``draw`` arguments are random numbers in [0, 1) for
    jitter. ``nodes`` is a live view of the node registers, whose zones determine which replica
    claims first.
    """

    def __init__(self, partition: int, me: Writer, detector: FailureDetector, nodes: Nodes) -> None:
        self.partition = partition
        self.state = ReplicaState.IDLE
        self.epoch = 0  # the epoch of this node's latest leadership or takeover
        self.meta = segment_chain.empty()
        self.broken_reason: str | None = None
        self._me = me
        self._detector = detector
        self._nodes = nodes
        self._resigned_epoch = 0
        self._claim_seen_at = 0
        self._leader_seen_at = 0
        self._vacant_since: int | None = None
        self._wait_ms = 0
        self._backoff_until = 0
        self._failed_claims = 0
        self._recheck_at: int | None = None
        self._is_claim_agreed = False  # True if the previous leader handed over voluntarily.
        self._nominated_epoch: int | None = None
        self._nominated_until = 0
        self._isolated_since: int | None = None
        self._stalled_ms = 0
        self._is_partly_sealed = False
        self._is_paused = False
        self._draining_to = me.node
        self._draining_until = 0
        self._offered_until = 0

    # --- Status ---------------------------------------------------------------------------------

    def report(self, applied_lsn: int, durable_lsn: int) -> ReplicaReport:
        """Returns this replica's role and log position, to be sent to peers with heartbeats."""
        if self.state in _WRITING:
            role = Role.CANDIDATE if self.state is ReplicaState.CANDIDATE else Role.LEADER
            return ReplicaReport(self.partition, role, self.epoch, applied_lsn, durable_lsn)
        has_tables = self.state in (ReplicaState.FOLLOWING, *_TAKING_OVER)
        role = Role.FOLLOWER if has_tables else Role.ABSENT
        epoch = self._resigned_epoch
        return ReplicaReport(self.partition, role, epoch, applied_lsn, durable_lsn)

    # --- Registers and nodes --------------------------------------------------------------------

    def on_register(self, now: int, meta: PartitionMeta) -> list[Effect]:
        """Handles a new value of the partition's register. Values must arrive in order.

        The node steps down or abandons its takeover if it has been superseded. It bootstraps or
        retires its replica if it has been added to or removed from the replica sets.
        """
        invariant(meta.epoch >= self.meta.epoch, "epochs grow (I-19)", partition=self.partition)
        before, self.meta = self.meta, meta
        if meta.claim != before.claim:
            self._claim_seen_at = now
        opened = segment_chain.open_segment(meta)
        if opened != segment_chain.open_segment(before):
            self._leader_seen_at = now
            self._recheck_at = None
        if meta.epoch != before.epoch:
            self._vacant_since = None
        # Compare the open segment's epoch rather than the register's. A claim may come from a node
        # that was merely isolated, and must not depose a healthy leader.
        if self.state in _WRITING and opened is not None and opened.epoch > self.epoch:
            return [*self._step_down("another segment follows"), *self._match_replica_sets()]
        is_own_claim = meta.claim is not None and meta.claim.writer == self._me
        # A later claim has superseded ours, so extending the chain would fail.
        if self.state is ReplicaState.RECOVERING and not is_own_claim and meta.epoch > self.epoch:
            self._back_off(now)
            return [Abandon(), *self._match_replica_sets()]
        return self._match_replica_sets()

    def _match_replica_sets(self) -> list[Effect]:
        """Bootstraps or retires the local replica to match the register's replica sets."""
        sets = self.meta.replicas
        is_replica = self._me.node in sets.all_nodes
        if is_replica and self.state is ReplicaState.IDLE:
            self.state = ReplicaState.BOOTSTRAPPING
            return [Bootstrap()]
        # Retiring deletes the tables, so it has to wait until this node stops leading or claiming.
        is_settled = self.state not in (ReplicaState.IDLE, *_TAKING_OVER, *_WRITING)
        if not is_replica and is_settled:
            self.state = ReplicaState.IDLE
            return [Retire()]
        return []

    def on_bootstrapped(self) -> list[Effect]:
        """Starts following the log. Call this once the replica's tables are ready."""
        if self.state is not ReplicaState.BOOTSTRAPPING:
            return []
        self.state = ReplicaState.FOLLOWING
        return [Follow()]

    def on_broken(self, reason: str) -> list[Effect]:
        """Takes the replica out of service. Call this if its tables and log are inconsistent."""
        effects: list[Effect] = []
        if self.state in _WRITING:
            effects = self._step_down(reason)
        elif self.state in _TAKING_OVER:
            effects = [Abandon()]
        self.state = ReplicaState.BROKEN
        self.broken_reason = reason
        return effects

    def on_repaired(self) -> list[Effect]:
        """Starts over as a new replica. Call this once the broken tables have been emptied."""
        if self.state is not ReplicaState.BROKEN:
            return self.on_gap()
        self.state, self.broken_reason = ReplicaState.IDLE, None
        return self._match_replica_sets()

    def on_gap(self) -> list[Effect]:
        """Bootstraps the replica again. Call this if the next record is no longer in the log."""
        if self.state is not ReplicaState.FOLLOWING and self.state not in _TAKING_OVER:
            return []
        effects: list[Effect] = [Abandon()] if self.state in _TAKING_OVER else []
        self.state = ReplicaState.BOOTSTRAPPING
        return [*effects, Bootstrap()]

    # --- Claiming -------------------------------------------------------------------------------

    def on_nominated(self, now: int, epoch: int) -> list[Effect]:
        """Claims the partition, if it is vacant, in response to the controller's nomination.

        ``epoch`` is the latest epoch seen by the controller. Nominations may be repeated.
        """
        # The controller hadn't seen the latest claim, so the vacancy may already be filled.
        if epoch < self.meta.epoch:
            return []
        self._nominated_epoch = epoch
        self._nominated_until = now + NOMINATION_VALID_MS
        return self._claim_if_vacant(now, 0.0)

    def on_offer(self, epoch: int) -> list[Effect]:
        """Claims the partition when the leader of ``epoch`` offers to hand it over.

        That leader has already sealed its segment. The offer is ignored if it is outdated, or if
        this node isn't a follower.
        """
        opened = segment_chain.open_segment(self.meta)
        # A delayed offer must not depose a leader that has taken over since.
        is_stale = opened is not None and epoch < opened.epoch
        if self.state is not ReplicaState.FOLLOWING or is_stale:
            return []
        # The offer may arrive before this node has seen its epoch in the register.
        return self._claim(max(epoch, self.meta.epoch), "hand-over", is_agreed=True)

    def check_claim(self, now: int) -> str | None:
        """Returns a reason to abandon the claim that has just succeeded, or None to proceed.

        This is the last check before sealing deposes the old leader. A node that can't hear a
        majority may have been isolated until just now, so it gives the leader's heartbeats
        ``CLAIM_RECHECK_MS`` to arrive and then claims again.
        """
        opened = segment_chain.open_segment(self.meta)
        if self._is_claim_agreed or opened is None:
            return None
        if self._vacancy_reason(now) is None:
            return "the partition has a leader again"
        is_silent = self._detector.state(opened.writer.node) is NodeState.DEAD
        if not is_silent or self._detector.hears_majority:
            return None
        if self._recheck_at is None:
            self._recheck_at = now + CLAIM_RECHECK_MS
        return "this node may have been cut off" if now < self._recheck_at else None

    def on_claimed(self, epoch: int) -> list[Effect]:
        """Records that this node's claim of ``epoch`` has been written to the register."""
        if self.state is not ReplicaState.CLAIMING:
            return []
        invariant(epoch > self._resigned_epoch, "epochs grow", epoch=epoch)
        self.state = ReplicaState.RECOVERING
        self.epoch = epoch
        return []

    def on_opened(self, epoch: int) -> list[Effect]:
        """Announces this node as leader. Call this once it has opened the segment of ``epoch``."""
        # Ignore the late result of a takeover that has been abandoned.
        if self.state is not ReplicaState.RECOVERING or epoch != self.epoch:
            return []
        self.state = ReplicaState.CANDIDATE
        self._stalled_ms = 0
        return [Announce(epoch)]

    def on_announced(self, epoch: int) -> list[Effect]:
        """Starts leading. Call this once the leader announcement for ``epoch`` has been applied."""
        # The node may have stepped down since, or be replaying an earlier epoch's announcement.
        # Only the current announcement proves that all earlier records have been applied (I-14).
        if self.state is not ReplicaState.CANDIDATE or epoch != self.epoch:
            return []
        self.state = ReplicaState.LEADER
        self._failed_claims = 0
        return [Lead(epoch)]

    def on_takeover_failed(self, now: int, draw: float) -> list[Effect]:
        """Makes this node a follower again, with exponential backoff before its next claim."""
        if self.state not in _TAKING_OVER:
            return []
        if self.state is ReplicaState.RECOVERING:
            # Gossip tells other nodes not to wait for this claim.
            self._resigned_epoch = self.epoch
        self._back_off(now, draw)
        return self._match_replica_sets()

    def _back_off(self, now: int, draw: float = 0.5) -> None:
        self.state = ReplicaState.FOLLOWING
        wait = min(CLAIM_BACKOFF_MS_INITIAL << min(self._failed_claims, 16), CLAIM_BACKOFF_MS_MAX)
        self._failed_claims += 1
        self._backoff_until = now + int(wait * (0.5 + draw))

    def _claim(self, seen_epoch: int, reason: str, *, is_agreed: bool = False) -> list[Effect]:
        self.state = ReplicaState.CLAIMING
        self._is_claim_agreed = is_agreed
        self._nominated_epoch = None
        self._vacant_since = None
        return [TakeOver(seen_epoch, reason)]

    def _claim_if_vacant(self, now: int, draw: float) -> list[Effect]:
        """Claims the partition if it has no leader and it is this node's turn.

        A node that the controller has nominated claims immediately. Any other node first waits for
        a delay that grows with its position in the order of succession.
        """
        reason = self._vacancy_reason(now)
        if reason is None:
            self._vacant_since = self._recheck_at = None
            return []
        if self._vacant_since is None:
            self._vacant_since = now
            self._wait_ms = NOMINATION_GRACE_MS + int(CLAIM_RANK_WAIT_MS * (self._rank() + draw))
        can_claim = (
            self.state is ReplicaState.FOLLOWING
            and self._is_eligible()
            and self._detector.state(self._me.node) is NodeState.ALIVE
            and self._detector.has_compared_clocks
            and now >= max(self._backoff_until, self._recheck_at or 0)
            and not self._is_offer_pending(now)
        )
        is_nominated = self._nominated_epoch == self.meta.epoch and now < self._nominated_until
        # The delay is the fallback for a controller that is itself down or unreachable.
        if can_claim and (is_nominated or now - self._vacant_since >= self._wait_ms):
            return self._claim(self.meta.epoch, reason)
        return []

    def _is_offer_pending(self, now: int) -> bool:
        """Returns whether the chosen successor still has time to claim the partition."""
        is_open = now < self._offered_until and self.meta.epoch <= self._resigned_epoch
        return is_open and not self._detector.state(self._draining_to).is_gone

    def _is_eligible(self) -> bool:
        """Returns whether the partition's replica sets allow this node to lead.

        A member of the current set may always lead. A member of the next set may lead only if all
        current replicas are gone.
        """
        current = self.meta.replicas.current
        if self._me.node in current:
            return True
        is_named = self._me.node in self.meta.replicas.all_nodes
        return is_named and all(self._detector.state(node).is_gone for node in current)

    def _rank(self) -> int:
        """Counts the live replicas ahead of this node in the order of succession."""
        rank = 0
        for node in succession(self._nodes, self.meta):
            if node == self._me.node:
                break
            rank += not self._detector.state(node).is_gone
        return rank

    def _vacancy_reason(self, now: int) -> str | None:
        """Returns why the partition is vacant, or None if it may have a leader or is getting one.

        If the leader's latest report shows it leading, this also resets its silence timeout.
        """
        if self._is_takeover_in_progress(now):
            return None
        opened = segment_chain.open_segment(self.meta)
        if opened is None:
            return "never led"
        writer = opened.writer
        if writer == self._me:
            return "leader resigned"
        if self._detector.is_gone(writer):
            return "leader gone"
        report = self._detector.replica_report(writer, self.partition)
        # Gossip can lag behind the register. A report from before the takeover still shows the new
        # leader as a follower, and must not be mistaken for a resignation.
        if report is not None and report.epoch >= opened.epoch:
            if report.role not in (Role.LEADER, Role.CANDIDATE):
                return "leader resigned"
            self._leader_seen_at = now
        return "leader silent" if now - self._leader_seen_at >= CLAIM_TIMEOUT_MS else None

    def _is_takeover_in_progress(self, now: int) -> bool:
        """Returns whether another node has a recent claim that it is still pursuing.

        It must be given time, or the claimants would keep superseding each other and none would
        finish.
        """
        opened, claim = segment_chain.open_segment(self.meta), self.meta.claim
        if claim is None or (opened is not None and claim.epoch <= opened.epoch):
            return False
        is_young = now - self._claim_seen_at < CLAIM_TIMEOUT_MS
        return is_young and claim.writer != self._me and not self._is_abandoned(claim)

    def _is_abandoned(self, claim: Claim) -> bool:
        """Returns whether the node that made ``claim`` is gone or reports having given it up."""
        if self._detector.is_gone(claim.writer):
            return True
        report = self._detector.replica_report(claim.writer, self.partition)
        if report is None or report.epoch < claim.epoch:
            return False
        return report.role not in (Role.LEADER, Role.CANDIDATE)

    # --- Leading --------------------------------------------------------------------------------

    def on_progress(self, stalled_ms: int, *, is_partly_sealed: bool = False) -> None:
        """Records how long commits have been stalled, and whether any replica has been sealed.

        ``stalled_ms`` is 0 if commits are making progress.
        """
        self._stalled_ms = stalled_ms
        self._is_partly_sealed = is_partly_sealed

    def on_log_stopped(self, reason: str) -> list[Effect]:
        """Steps down because the segment was sealed or its replicas reject this writer."""
        if self.state not in _WRITING:
            return []
        return [*self._step_down(reason), *self._match_replica_sets()]

    def on_hand_over(self, now: int, to: NodeId, epoch: int) -> list[Effect]:
        """Starts transferring leadership to the node ``to``, if this node leads in ``epoch``.

        A leader can also hand over to itself, in order to continue its log on different disks.
        """
        if self.state is not ReplicaState.LEADER or epoch != self.epoch:
            return []
        self.state = ReplicaState.DRAINING
        self._draining_to = to
        self._draining_until = now + HAND_OVER_MS
        return [Drain(to)]

    def on_drained(self, now: int) -> list[Effect]:
        """Completes a handover once the segment is sealed and fully applied."""
        if self.state is not ReplicaState.DRAINING:
            return []
        to, epoch = self._draining_to, self.epoch
        effects = self._step_down("handed over")
        if to == self._me.node:
            return [*effects, *self._claim(self.meta.epoch, "new nodeset", is_agreed=True)]
        # The partition now looks vacant. Don't reclaim it before the successor has had a chance.
        self._offered_until = now + HAND_OVER_MS
        return [*effects, Offer(to, epoch), *self._match_replica_sets()]

    def tick(self, now: int, draw: float) -> list[Effect]:
        """Runs the periodic checks for the replica's current state.

        A leader that is cut off or can't commit pauses, and eventually steps down. It also steps
        down if a handover takes too long, or to replace a segment that was left partly sealed. A
        node that stays isolated abandons its takeover, and a follower may claim the partition if it
        is vacant.
        """
        if not self._detector.is_isolated:
            self._isolated_since = None
        elif self._isolated_since is None:
            self._isolated_since = now
        if self.state in _WRITING:
            return self._replace_sealed_segment(now) or self._check_cut_off(now)
        if self.state in _TAKING_OVER:
            if self._isolated_ms(now) < CUT_OFF_RESIGN_MS:
                return []
            self._back_off(now)
            return [Abandon(), *self._match_replica_sets()]
        return self._claim_if_vacant(now, draw)

    def _replace_sealed_segment(self, now: int) -> list[Effect]:
        """Finishes a takeover that another node abandoned after sealing some of the replicas.

        The leader doesn't drain first, because the unsealed replicas may be unable to commit.
        """
        # Until the register shows the other node's claim, a claim of our own would fail.
        is_claimed = self.meta.epoch > self.epoch
        if not self._is_partly_sealed or not is_claimed or self._is_takeover_in_progress(now):
            return []
        effects = self.on_log_stopped("a takeover was left unfinished")
        return [*effects, *self.on_nominated(now, self.meta.epoch)]

    def _check_cut_off(self, now: int) -> list[Effect]:
        cut_ms = max(self._stalled_ms, self._isolated_ms(now))
        is_late = self.state is ReplicaState.DRAINING and now >= self._draining_until
        if cut_ms >= CUT_OFF_RESIGN_MS or is_late:
            # Let another replica claim first, since this node has just failed to make progress.
            self._backoff_until = now + CLAIM_BACKOFF_MS_MAX
            reason = "the hand-over took too long" if is_late else "cut off"
            return [*self._step_down(reason), *self._match_replica_sets()]
        if self.state is not ReplicaState.LEADER or self._is_paused is (cut_ms >= CUT_OFF_PAUSE_MS):
            return []
        self._is_paused = not self._is_paused
        return [Pause(self._is_paused)]

    def _isolated_ms(self, now: int) -> int:
        return now - self._isolated_since if self._isolated_since is not None else 0

    def _step_down(self, reason: str) -> list[Effect]:
        self._resigned_epoch = self.epoch
        self._is_paused = False
        self._stalled_ms = 0
        self._is_partly_sealed = False
        self.state = ReplicaState.FOLLOWING
        return [StepDown(self._resigned_epoch, reason)]
