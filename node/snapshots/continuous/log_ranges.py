"""Reads the records between two marks from the replicated log."""

import asyncio
from collections.abc import Mapping, Sequence

from perdure.cluster.log.log_follower import Follower, FollowerPorts
from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.metadata.register_store import Versioned
from perdure.core.errors import HistoryForsaken, LogDamaged, LogTrimmed, SnapshotsUnavailable
from perdure.core.limits import INCREMENTS_WAITING_BYTES_MAX, MIB
from perdure.core.task_supervisor import run_together
from perdure.node.partition.processor import origin_of
from perdure.node.snapshots.continuous.backup_queue import size_of_record
from perdure.node.snapshots.formats.increment_format import AppliedRecord
from perdure.storage.wal_format import Record

# A follower would otherwise wait indefinitely for a replica that is down.
RANGE_READ_MS = 10_000
# A resumed chain's first increment spans a failover, so it may be this many times the usual size.
CATCH_UP_FACTOR = 4


class ChainBroken(Exception):
    """The chain can't be continued, however often that is tried."""


async def read_ranges(
    ports: FollowerPorts,
    registers: Mapping[str, Versioned],
    after: Sequence[int],
    up_to: Sequence[int],
    *,
    is_catching_up: bool = False,
) -> list[AppliedRecord]:
    """Returns each partition's records between two LSNs, in order within each partition.

    ``registers`` must have been read after the records were applied.

    Raises:
        ChainBroken: The records are gone, or too large.
        SnapshotsUnavailable: They can't be read at the moment.
    """
    found: list[AppliedRecord] = []
    size, size_max = 0, INCREMENTS_WAITING_BYTES_MAX * (CATCH_UP_FACTOR if is_catching_up else 1)
    silence = asyncio.timeout(RANGE_READ_MS / 1000)

    async def read(partition: int) -> None:
        register, last = registers[partition_key(partition)], up_to[partition]
        epoch = decode_meta(register).chain[-1].epoch

        async def deliver(records: list[Record]) -> None:
            nonlocal size
            wanted = [_convert(partition, each) for each in records if each.lsn <= last]
            # Only an unsafe close gives an LSN to another record.
            if wanted and wanted[-1].epoch > epoch:
                raise ChainBroken(f"the log of partition {partition} was closed unsafely")
            size += sum(map(size_of_record, wanted))
            if size > size_max:
                raise ChainBroken(f"over {size_max // MIB} MiB are waiting")
            found.extend(wanted)
            if not silence.expired():
                silence.reschedule(asyncio.get_running_loop().time() + RANGE_READ_MS / 1000)
            await asyncio.sleep(0)  # Local reads never yield.

        follower = Follower(partition, after[partition] + 1, ports)
        follower.use_chain(register)
        await follower.run(deliver, until=last + 1)

    try:
        async with silence:
            await run_together(*(read(p) for p, lsn in enumerate(up_to) if lsn > after[p]))
    except (LogTrimmed, LogDamaged, HistoryForsaken) as error:
        raise ChainBroken(error.message) from error
    except TimeoutError as error:
        raise SnapshotsUnavailable("the log's replicas didn't respond in time") from error
    return found


def _convert(partition: int, record: Record) -> AppliedRecord:
    return AppliedRecord(
        partition, record.lsn, record.epoch, record.created_at_ms, origin_of(record), record.payload
    )
