"""Applies increments to the tables of a restored snapshot set.

Actions are discarded, as they are on a follower. The restored node finds all outstanding work in
its tables.
"""

from collections.abc import Iterable, Sequence
from contextlib import closing

import msgspec
from msgspec.structs import replace

from perdure.core.errors import SnapshotDamaged, SnapshotsUnavailable
from perdure.core.ids import PartitionId
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import MEMTABLE_FLUSH_BYTES
from perdure.engine.commands.apply_version import APPLY_VERSION, check_known
from perdure.engine.commands.commands import decode_command
from perdure.engine.state_machine import StateMachine
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.snapshots.consistent_cut import MessageCounters, check_cut, read_counters
from perdure.node.snapshots.increment_format import AppliedRecord, Increment
from perdure.node.snapshots.snapshot_format import SetMember, SnapshotSet


def replay(
    document: SnapshotSet, increments: Iterable[Increment], stores: Sequence[PartitionStore]
) -> SnapshotSet:
    """Applies increments to ``stores``, which hold the tables of ``document``, and flushes them.

    Returns a copy of ``document`` with the resulting LSNs, epochs and registers.

    Raises:
        SnapshotDamaged: The increments don't continue the set.
        DataDirectoryTooNew: They need a later release.
    """
    for number, store in enumerate(stores):
        check_known(number, store.apply_version, store.apply_release, APPLY_VERSION)
    machines = [StateMachine(each, PartitionId(n), len(stores)) for n, each in enumerate(stores)]
    for increment in increments:
        for record in increment.records:
            _apply(document, machines[record.partition], record)
            if stores[record.partition].active.bytes > MEMTABLE_FLUSH_BYTES:
                stores[record.partition].flush_inline()
        if increment.registers is not None:
            registry, registers = increment.registers
            document = replace(document, registry=registry, registers=registers)
    members: list[SetMember] = []
    counters: list[MessageCounters] = []
    for member, store in zip(document.members, stores, strict=True):
        if store.is_dirty():
            store.flush_inline()
        with closing(store.kv_store.snapshot()) as tables:
            counters.append(read_counters(member.partition, store.applied_lsn, tables, len(stores)))
        reached = replace(member.snapshot, lsn=store.applied_lsn, epoch=store.applied_epoch)
        members.append(SetMember(member.partition, reached))
    try:
        check_cut(counters)
    except SnapshotsUnavailable as error:
        raise _unusable(document, "the messages between partitions don't match") from error
    return replace(document, members=tuple(members))


def _apply(document: SnapshotSet, machine: StateMachine, record: AppliedRecord) -> None:
    try:
        command = decode_command(record.payload)
        machine.apply(record.lsn, record.epoch, record.created_ms, command, record.origin)
    except (InvariantViolation, msgspec.DecodeError) as error:
        cause = f"record {record.lsn} of partition {record.partition} was rejected ({error})"
        raise _unusable(document, cause) from error


def _unusable(document: SnapshotSet, cause: str) -> SnapshotDamaged:
    return SnapshotDamaged(
        f"the increments can't be replayed: {cause}. To restore the set without them, run "
        f"`perdure snapshots restore {document.name} --accept-data-loss`"
    )
