"""Rules of the log, each with a mutation that breaks it. ``simulated_segment`` must notice every
one.

A mutation replaces a method of a state machine, or changes the ``Rules`` of the simulation.
"""

from collections.abc import Callable, Collection
from dataclasses import dataclass, field

import msgspec
from tests.simulation.harness.log.segment_actors import Rules

from perdure.cluster.protocol.log_replica import ReplicaCore, Segment
from perdure.cluster.protocol.log_types import (
    Member,
    NodeId,
    SealOk,
    SegmentKey,
    SegmentRef,
    SegmentState,
    Store,
    StoreAck,
    StoreRefused,
)
from perdure.cluster.protocol.quorum_math import QuorumRule
from perdure.cluster.protocol.segment_recovery import Recovered, RecoveryCore, Seal, Step, Wait
from perdure.cluster.protocol.sequencer import Event, SequencerCore
from perdure.storage.wal_format import Frame, FrameHeader, FrameType

Patch = Callable[[str, object], None]

STORE = ReplicaCore.store
SEAL_REPLY = ReplicaCore.seal_reply
REPAIR = ReplicaCore.repair
RESTORE = ReplicaCore.restore
STEP = RecoveryCore.step
HELLO = SequencerCore.on_hello
FIND_TAIL = RecoveryCore._find_tail


def _seal_short(rule: QuorumRule, nodes: Collection[NodeId]) -> bool:
    return len(nodes) >= max(1, len(rule.nodeset) - rule.replication)


def _forget_seals(core: ReplicaCore, header: FrameHeader, body: bytes) -> None:
    if header.type != FrameType.SEAL:
        RESTORE(core, header, body)


def _free_holes(core: ReplicaCore, item: Store) -> Frame | StoreRefused | StoreAck:
    segment = core.segment((item.partition, item.segment))
    if segment is None:
        STORE(core, msgspec.structs.replace(item, first_offset=0, kgt=0, records=()))
        segment = core.segment((item.partition, item.segment))
    if segment is not None and segment.tail_at_seal is None:
        segment.local_tail = max(segment.local_tail, item.first_offset)
    return STORE(core, item)


def _count_repairs(core: ReplicaCore, item: Store) -> Frame | StoreRefused | StoreAck:
    """A sealed replica reports repaired records to the sequencer as stored."""
    reply = STORE(core, item)
    segment = core.segment((item.partition, item.segment))
    if not isinstance(reply, StoreRefused) or segment is None or segment.tail_at_seal is None:
        return reply
    tail = max(segment.tail_at_seal, segment.kgt)
    while tail in segment.crcs:
        tail += 1
    return StoreAck(item.partition, item.segment, tail)


def _repair_moves_kgt(
    core: ReplicaCore, ref: SegmentRef, by_epoch: int, first: int, records: tuple[bytes, ...]
) -> list[Frame] | StoreRefused:
    frames = REPAIR(core, ref, by_epoch, first, records)
    segment = core.segment(ref.key)
    if segment is not None and not isinstance(frames, StoreRefused):
        segment.raise_kgt(first + len(records))
    return frames


def _digest_unsealed(core: ReplicaCore, ref: SegmentRef, by_epoch: int) -> Frame | StoreRefused:
    segments: dict[SegmentKey, Segment] = core._segments
    segment = segments.setdefault(ref.key, Segment(ref.epoch, ref.incarnation))
    return Frame(FrameType.KGT, *ref.key, ref.epoch, ref.incarnation, 0, 0, segment.kgt, ())


def _unsealed_reply(core: ReplicaCore, key: SegmentKey) -> SealOk:
    segment = core.segment(key)
    assert segment is not None
    before = segment.tail_at_seal
    segment.tail_at_seal = segment.local_tail
    reply = SEAL_REPLY(core, key)
    segment.tail_at_seal = before
    return reply


def _name_unsynced(core: ReplicaCore, key: SegmentKey) -> SealOk:
    segment = core.segment(key)
    assert segment is not None
    segment.unsynced.clear()
    return SEAL_REPLY(core, key)


def _local_tail(core: ReplicaCore, key: SegmentKey) -> int:
    segment = core.segment(key)
    return segment.local_tail if segment is not None else 0


def _kgt_is_the_tail(kgt: int, held: object) -> int:
    return kgt


def _highest_local_tail(core: RecoveryCore) -> None:
    FIND_TAIL(core)
    replies: dict[Member, SealOk] = core._replies
    tail = max(reply.tail_at_seal for reply in replies.values())
    if tail > (core._tail or 0):
        core._tail = tail
        for offset in range(core._kgt, tail):
            core._copies.setdefault(offset, set())


def _skip_repair(core: RecoveryCore) -> Step:
    step = STEP(core)
    if isinstance(step, Seal) or (isinstance(step, Wait) and step.reason == "seal_quorum"):
        return step
    return Recovered(core._tail or 0)


def _trust_any_disk(
    core: SequencerCore,
    member: Member,
    is_authoritative: bool,
    state: SegmentState | None,
    acked_before: int,
    now: float,
) -> Event | None:
    known = next((m for m in core.params.nodeset if m.node == member.node), member)
    return HELLO(core, known, is_authoritative, state, acked_before, now)


def _staged_counts(
    core: SequencerCore,
    member: Member,
    is_authoritative: bool,
    state: SegmentState | None,
    acked_before: int,
    now: float,
) -> Event | None:
    if state is not None:
        state = msgspec.structs.replace(state, durable_tail=state.local_tail)
    return HELLO(core, member, is_authoritative, state, acked_before, now)


_REPLICA = "perdure.cluster.protocol.log_replica.ReplicaCore"
_RECOVERY = "perdure.cluster.protocol.segment_recovery.RecoveryCore"
_SEQUENCER = "perdure.cluster.protocol.sequencer.SequencerCore"


@dataclass(frozen=True, kw_only=True)
class Mutation:
    """A mutation. ``patches``: names and their replacements. ``wipes``: it needs lost disks.

    One of the ``seeds`` seeds from ``first_seed`` on must notice it.
    """

    name: str
    patches: tuple[tuple[str, object], ...] = ()
    rules: Rules = field(default_factory=Rules)
    wipes: bool = False
    first_seed: int = 0
    seeds: int = 100


MUTATIONS = (
    Mutation(
        name="seal by n - R",
        patches=(("perdure.cluster.protocol.quorum_math.QuorumRule.is_seal_quorum", _seal_short),),
    ),
    Mutation(name="reply before the sync", rules=Rules(replies_follow_sync=False)),
    Mutation(
        name="seals are not durable", patches=((f"{_REPLICA}.restore", _forget_seals),), seeds=200
    ),
    Mutation(name="holes without proof", patches=((f"{_REPLICA}.store", _free_holes),)),
    Mutation(
        name="kgt is the tail",
        patches=(("perdure.cluster.protocol.segment_recovery.recovered_tail", _kgt_is_the_tail),),
    ),
    Mutation(
        name="the highest local tail is the tail",
        patches=((f"{_RECOVERY}._find_tail", _highest_local_tail),),
        first_seed=130,  # needs a late recoverer after a close, which few runs have
        seeds=40,
    ),
    Mutation(name="a segment is resumed", rules=Rules(segments_are_never_resumed=False)),
    Mutation(name="register before repair", patches=((f"{_RECOVERY}.step", _skip_repair),)),
    Mutation(
        name="readers see the local tail", patches=((f"{_REPLICA}.readable_tail", _local_tail),)
    ),
    Mutation(name="repair moves kgt", patches=((f"{_REPLICA}.repair", _repair_moves_kgt),)),
    Mutation(name="repairs count as stores", patches=((f"{_REPLICA}.store", _count_repairs),)),
    Mutation(
        name="digests of the unsealed",
        patches=(
            (f"{_REPLICA}.seal", _digest_unsealed),
            (f"{_REPLICA}.seal_reply", _unsealed_reply),
        ),
    ),
    Mutation(name="close before the register", rules=Rules(close_follows_cas=False)),
    Mutation(name="wiped disks vote", rules=Rules(disks_have_names=False), wipes=True),
    Mutation(
        name="replies name staged repairs", patches=((f"{_REPLICA}.seal_reply", _name_unsynced),)
    ),
    Mutation(
        name="any disk may answer hello",
        patches=((f"{_SEQUENCER}.on_hello", _trust_any_disk),),
        wipes=True,
        seeds=200,
    ),
    Mutation(
        name="hello counts what is staged", patches=((f"{_SEQUENCER}.on_hello", _staged_counts),)
    ),
)
