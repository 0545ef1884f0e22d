"""Small logs on a simulated disk with reproducible random numbers, for tests."""

import random
from dataclasses import dataclass, field

from tests.simulation.harness.environment.disk import SimDisk
from tests.simulation.harness.environment.ports import SimEntropy

from perdure.storage.disk import Disk
from perdure.storage.wal import SegmentKey, Wal, WalIdentity, WalSizes
from perdure.storage.wal_format import Frame, FrameHeader, FrameType
from perdure.storage.wal_recovery import Recovered, open_wal

IDENTITY = WalIdentity(fingerprint=bytes(range(16)), storage_uuid=bytes(range(16, 32)))
SIZES = WalSizes(first_file=4096, file=4096, free_min=0, reserve=1024)


@dataclass
class Reading:
    """An opened log, and all frames that recovery has read."""

    recovered: Recovered
    frames: list[tuple[int, int, FrameHeader, bytes]] = field(
        default_factory=list[tuple[int, int, FrameHeader, bytes]]
    )

    @property
    def wal(self) -> Wal:
        return self.recovered.wal

    @property
    def bodies(self) -> list[bytes]:
        """Bodies of all STORE frames."""
        return [body for _, _, header, body in self.frames if header.type == FrameType.STORE]


def new_disk() -> SimDisk:
    return SimDisk(random.Random(7))


def open_log(
    disk: Disk,
    sizes: WalSizes = SIZES,
    dead: tuple[SegmentKey, ...] = (),
    seed: int = 1,
    identity: WalIdentity = IDENTITY,
) -> Reading:
    """Opens the log of a disk. All records of the segments in ``dead`` are dispensable."""
    frames: list[tuple[int, int, FrameHeader, bytes]] = []

    def visit(file_seq: int, position: int, header: FrameHeader, body: bytes) -> None:
        frames.append((file_seq, position, header, body))

    recovered = open_wal(
        disk,
        identity,
        SimEntropy(random.Random(seed)),
        visit,
        lambda segment, _end: segment in dead,
        sizes,
    )
    return Reading(recovered, frames)


def store(offset: int, body: bytes, partition: int = 1, segment: int = 0) -> Frame:
    """Returns a STORE frame with one record."""
    return Frame(FrameType.STORE, partition, segment, 3, 99, offset, 1, 0, (body,))


def checkpoint() -> Frame:
    return Frame(FrameType.CHECKPOINT, 0, 0, 0, 0, 0, 0, 0, (b"checkpoint",))


def write(wal: Wal, *groups: list[Frame]) -> None:
    """Appends and syncs one group after another."""
    for group in groups:
        wal.append(group)
        wal.sync()
