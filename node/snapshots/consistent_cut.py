"""Consistent cuts: the tables of several partitions at the same moment.

Partitions send each other numbered messages. If they were restored from different moments, one
could have messages that their sender will number again, or lack messages that it has acknowledged.

On a single node, flushes are held until none is in progress. Then everything applied is frozen in
one turn of the event loop. In a cluster all leaders pause for it (``cluster_barrier.py``), and the
message numbers verify the result.
"""

import asyncio
from collections.abc import Callable, Sequence

import msgspec

from perdure.core.errors import SnapshotsUnavailable
from perdure.core.ids import PartitionId
from perdure.core.limits import SNAPSHOT_CUT_MS
from perdure.engine.tables.keys import outbox_key, split_outbox_key
from perdure.engine.tables.partition_store import TableId
from perdure.engine.tables.timers import inbound_counter, outbox_counter
from perdure.node.partition.processor import Processor
from perdure.node.snapshots.table_backup import TableBackup
from perdure.storage.kv_store import Snapshot

Hold = Callable[[PartitionId], TableBackup]
_SEQUENCES, _OUTBOX = bytes([TableId.SEQUENCES]), bytes([TableId.OUTBOX])


class HeldPartition(msgspec.Struct, frozen=True):
    """A partition's tables at one moment. ``lsn``: the last record applied to them."""

    partition: PartitionId
    lsn: int
    tables: TableBackup


async def take_cut(processors: Sequence[Processor], hold: Hold) -> list[HeldPartition]:
    """Holds the tables of all partitions as they are now.

    Raises:
        SnapshotsUnavailable: a partition can't be flushed.
        PartitionUnavailable: a partition is halted.
    """
    for processor in processors:
        processor.check_available()
    try:
        async with asyncio.timeout(SNAPSHOT_CUT_MS / 1000):
            await all_called([processor.hold_flushes for processor in processors])
            await all_called([processor.flush_held for processor in processors])
        return hold_all(processors, hold)
    except TimeoutError as error:
        raise SnapshotsUnavailable(
            "the partitions' tables can't be flushed: see partition.flush.failed in the log"
        ) from error
    finally:
        for processor in processors:
            processor.release_flushes()


class MessageCounters(msgspec.Struct, frozen=True, array_like=True):
    """Numbers of a partition's messages at ``lsn``, in tuples with an entry for each partition.

    ``sent``: the last message sent to it. ``waiting``: the first one in the outbox, or the next
    number if the outbox is empty. ``received``: the last message received from it.
    """

    partition: int
    lsn: int
    sent: tuple[int, ...]
    waiting: tuple[int, ...]
    received: tuple[int, ...]


def read_counters(
    partition: int, lsn: int, tables: Snapshot, partition_count: int
) -> MessageCounters:
    """Reads the message counters from tables at ``lsn``."""
    sent: list[int] = []
    waiting: list[int] = []
    received: list[int] = []
    for other in range(partition_count):
        sent.append(_sequence(tables, outbox_counter(other)))
        received.append(_sequence(tables, inbound_counter(other)))
        lower, upper = outbox_key(other, 0), outbox_key(other + 1, 0)
        first = tables.scan(_OUTBOX + lower, _OUTBOX + upper, 1, 1)
        waiting.append(split_outbox_key(first[0][0][1:])[1] if first else sent[-1] + 1)
    return MessageCounters(partition, lsn, tuple(sent), tuple(waiting), tuple(received))


def _sequence(tables: Snapshot, counter: bytes) -> int:
    raw = tables.get(_SEQUENCES + counter)
    return msgspec.msgpack.decode(raw, type=int) if raw is not None else 0


def check_cut(partitions: Sequence[MessageCounters]) -> None:
    """Checks that partitions with these counters can be restored together.

    Each sent message must be received or still in the outbox, and no received message may be
    unknown to its sender.

    Raises:
        SnapshotsUnavailable: the tables are not from the same moment.
    """
    for source in partitions:
        for target in partitions:
            received = target.received[source.partition]
            if (
                not source.waiting[target.partition] - 1
                <= received
                <= (source.sent[target.partition])
            ):
                raise SnapshotsUnavailable(
                    f"the partitions' tables are not from the same moment: {target.partition} has "
                    f"received {received} messages of {source.partition}, which has sent "
                    f"{source.sent[target.partition]} and keeps them from "
                    f"{source.waiting[target.partition]} on; the snapshot will be retried"
                )


def hold_all(processors: Sequence[Processor], hold: Hold) -> list[HeldPartition]:
    """Holds the tables of all partitions as last flushed, or of none if one fails."""
    held: list[HeldPartition] = []
    try:
        for processor in processors:
            processor.check_available()  # if it was halted meanwhile, it was not flushed
            lsn = processor.store.durable_lsn
            held.append(HeldPartition(processor.partition, lsn, hold(processor.partition)))
    except BaseException:  # bulkhead: releases the held tables, then raises the error again
        for item in held:
            item.tables.release()
        raise
    return held


async def all_called(starts: Sequence[Callable[[Callable[[], None]], None]]) -> None:
    """Starts all in this turn of the event loop, and waits until each has called back."""
    await start_all(starts).wait()


def start_all(starts: Sequence[Callable[[Callable[[], None]], None]]) -> asyncio.Event:
    """Starts all at once. The returned event is set when each has called back."""
    waiting = len(starts)
    done = asyncio.Event()

    def on_called() -> None:
        nonlocal waiting
        waiting -= 1
        if not waiting:
            done.set()

    if not starts:
        done.set()
    for start in starts:
        start(on_called)
    return done
