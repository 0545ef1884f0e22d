"""How long a restarting cluster node reads the log that it has retained since the last set."""

import time
from collections.abc import Iterator
from pathlib import Path

from bench.processes import BenchFailed
from bench.volume.device import mount_volume
from bench.volume.model import CLOUD
from bench.volume.page_cache import evict
from bench.volume.rows import Row
from bench.volume.run import Run
from perdure.cluster.log.replay import restore_replicas
from perdure.cluster.protocol.log_replica import ReplicaCore
from perdure.cluster.protocol.log_types import Member
from perdure.core.entropy import SystemEntropy
from perdure.storage.disk import OsDisk
from perdure.storage.wal import FOLDER, WalIdentity, WalSizes
from perdure.storage.wal_format import Frame, FrameType, encode_own_record
from perdure.storage.wal_recovery import Recovered, open_wal

# In three hours at 58 calls a second, a cluster logs 5.5 GB. Each of three nodes has two thirds.
_RECORDS = 2_400_000
_PAYLOAD = bytes(1_350)
_PARTITIONS = 8
_IDENTITY = WalIdentity(fingerprint=bytes(16), storage_uuid=bytes(16))


def measure_retained_log(run: Run) -> Iterator[Row]:
    count = run.size(_RECORDS, _RECORDS // 100)
    with mount_volume(run.work) as volume:
        frames = write_log(volume.path, count)
        for file in (volume.path / FOLDER).iterdir():
            evict(file)
        volume.limit(CLOUD)
        before, started, cpu_s = volume.read_traffic(), time.monotonic(), time.process_time()
        recovered = open_log(volume.path)
        seconds, cpu_s = time.monotonic() - started, time.process_time() - cpu_s
        recovered.wal.close()
        bytes_read = volume.read_traffic().bytes_read - before.bytes_read
    if recovered.frames != frames:
        raise BenchFailed(f"the log has {recovered.frames} frames instead of {frames}")
    yield Row("Read from a retained log at startup, GB", [bytes_read / 1e9])
    yield Row("Time to read it, s", [seconds])
    yield Row("CPU time to read it, s", [cpu_s])


def write_log(folder: Path, count: int) -> int:
    """Writes one record per group, as a node does when few calls overlap.

    Returns the number of frames, which includes a checkpoint for each file. Without checkpoints,
    opening the log would read it twice, because it first searches backwards for the latest one.
    """
    replicas, checkpoints = _make_replicas(), 0
    wal = open_log(folder).wal
    for number in range(count):
        offset, partition = divmod(number, _PARTITIONS)
        record = encode_own_record(offset + 1, 1, 1, 0, 0, 0, _PAYLOAD)
        group = [Frame(FrameType.STORE, partition, 0, 1, 1, offset, 1, offset, (record,))]
        if wal.wants_checkpoint:
            group.append(replicas.checkpoint())
            checkpoints += 1
        wal.append(group)
    wal.sync()
    wal.close()
    return count + checkpoints


def open_log(folder: Path) -> Recovered:
    """Opens the log in the same way as a cluster node."""
    visit = restore_replicas(_make_replicas())
    sizes = WalSizes(free_min=0)  # The log nearly fills the volume.
    return open_wal(OsDisk(folder), _IDENTITY, SystemEntropy(), visit, lambda *_: False, sizes)


def _make_replicas() -> ReplicaCore:
    return ReplicaCore(Member(1, _IDENTITY.storage_uuid))
