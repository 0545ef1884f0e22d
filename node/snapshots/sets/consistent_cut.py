"""Consistent cuts, which capture the tables of several partitions at the same moment.

Partitions exchange numbered messages. If two partitions were restored from different moments, a
sender could reuse numbers that the receiver has already seen, or a receiver could lose messages
that it had acknowledged.

A single node blocks new flushes, waits for the running ones to finish, and then freezes all
partitions in one event loop iteration. In a cluster, all leaders pause instead
(``cluster_barrier.py``), and the message counters are used to verify the cut.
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
from perdure.node.snapshots.formats.table_backup import TableBackup
from perdure.storage.kv_store import Snapshot

Hold = Callable[[PartitionId], TableBackup]
_SEQUENCES, _OUTBOX = bytes([TableId.SEQUENCES]), bytes([TableId.OUTBOX])


class HeldPartition(msgspec.Struct, frozen=True):
    """A fixed view of a partition's tables as of log position ``lsn``, held open for copying."""

    partition: PartitionId
    lsn: int
    tables: TableBackup


async def take_cut(
    processors: Sequence[Processor], hold: Hold, on_cut: Callable[[], None] = lambda: None
) -> list[HeldPartition]:
    """Flushes the given partitions at the same moment, and returns fixed views of their tables.

    The views can be copied while the partitions keep running. The caller must release them.
    ``on_cut`` is called at the moment that the views capture.

    Raises:
        SnapshotsUnavailable: A partition can't be flushed.
        PartitionUnavailable: A partition is halted.
    """
    for processor in processors:
        processor.check_available()
    try:
        async with asyncio.timeout(SNAPSHOT_CUT_MS / 1000):
            await all_called([processor.hold_flushes for processor in processors])
            on_cut()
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
    """The sequence numbers of a partition's sent and received messages, as of ``lsn``.

    Each tuple is indexed by peer partition. ``check_cut`` compares these counters to verify that
    the partitions can be restored together.
    """

    partition: int
    lsn: int
    # The last message sent to each peer.
    sent: tuple[int, ...]
    # The first message still in the outbox, or the next sequence number if there is none.
    waiting: tuple[int, ...]
    # The last message received from each peer.
    received: tuple[int, ...]


def read_counters(
    partition: int, lsn: int, tables: Snapshot, partition_count: int
) -> MessageCounters:
    """Reads a partition's message counters from ``tables``, a view of its state as of ``lsn``."""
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

    Every sent message must have been received or still be in the outbox, and every received message
    must have been sent.

    Raises:
        SnapshotsUnavailable: The cut is inconsistent.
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
                    f"received {received} messages from {source.partition}, which has sent "
                    f"{source.sent[target.partition]} and whose outbox starts at "
                    f"{source.waiting[target.partition]}; the snapshot will be retried"
                )


def hold_all(processors: Sequence[Processor], hold: Hold) -> list[HeldPartition]:
    """Opens a fixed view of each partition's flushed tables.

    If any view can't be opened, the others are released.
    """
    held: list[HeldPartition] = []
    try:
        for processor in processors:
            processor.check_available()  # A partition that has halted since wasn't flushed.
            lsn = processor.store.durable_lsn
            held.append(HeldPartition(processor.partition, lsn, hold(processor.partition)))
    except BaseException:  # bulkhead: releases the held tables, then raises the error again
        for item in held:
            item.tables.release()
        raise
    return held


async def all_called(starts: Sequence[Callable[[Callable[[], None]], None]]) -> None:
    """Starts callback-based operations with ``start_all``, and waits until all have finished."""
    await start_all(starts).wait()


def start_all(starts: Sequence[Callable[[Callable[[], None]], None]]) -> asyncio.Event:
    """Starts callback-based operations, and returns an event that is set once all have finished.

    Each function in ``starts`` receives a completion callback. The functions are called without
    yielding to the event loop, so no other task can run between them.
    """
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
