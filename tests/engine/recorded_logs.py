"""Reads and applies the logs that each release recorded with ``log_recorder.py``."""

import lzma
from collections.abc import Iterable, Sequence
from pathlib import Path

import msgspec
from tests.engine.engine_harness import Logged, Partition

from perdure.engine.tables.meta import META_KEY
from perdure.storage.memory import MemoryStore

RECORDINGS = sorted((Path(__file__).parent / "data").glob("*.msgpack.xz"))


class RecordedLog(msgspec.Struct, array_like=True):
    """The log of a partition, and the rows of its tables after the last record.

    ``records``: time, command, and the partition and sequence of its origin. ``deleted``: the last
    values of rows that some record has left, and a later one has deleted. Older releases have not
    recorded them.
    """

    partition: int
    partition_count: int
    records: list[tuple[int, bytes, tuple[int, int] | None]]
    rows: list[tuple[bytes, bytes]]
    deleted: list[tuple[bytes, bytes]] | None = None


class WitnessStore(MemoryStore):
    """Remembers the last value of each row, also if the row is deleted."""

    def __init__(self) -> None:
        super().__init__()
        self.written: dict[bytes, bytes] = {}

    def commit(
        self,
        cleared: Sequence[tuple[bytes, bytes]],
        deleted: Sequence[bytes],
        written: Sequence[tuple[bytes, bytes]],
        may_pack: bool = False,
        may_start_runs: bool = False,
    ) -> None:
        self.written.update(written)
        super().commit(cleared, deleted, written)


def read(path: Path) -> list[RecordedLog]:
    return msgspec.msgpack.decode(lzma.decompress(path.read_bytes()), type=list[RecordedLog])


def write(path: Path, logs: Sequence[RecordedLog]) -> None:
    path.write_bytes(lzma.compress(msgspec.msgpack.encode(logs)))


def apply_again(
    partition: int, partition_count: int, log: Iterable[Logged]
) -> tuple[dict[bytes, bytes], dict[bytes, bytes]]:
    """Applies a log. Returns the rows after it, and the last values of those that were deleted.

    The row with the metadata isn't there, because it depends on the release.
    """
    store = WitnessStore()
    copy = Partition(partition, partition_count, store)
    for record in log:
        copy.apply(record)
        copy.flush()
    rows = copy.tables()
    deleted = {key: row for key, row in store.written.items() if key not in rows}
    del rows[META_KEY]
    return rows, deleted
