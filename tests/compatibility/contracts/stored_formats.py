"""Writes samples of row blocks, snapshot generations and pins.

``data/0.7.0.tar.xz`` holds the samples as written by the release that introduced these formats.
``python -m tests.compatibility.contracts.stored_formats OUT`` records them as ``OUT.tar.xz``.
"""

import shutil
import sys
import tarfile
import tempfile
from contextlib import closing
from pathlib import Path

from perdure.node.snapshots.destination.generations import (
    OwnGeneration,
    list_all_sets,
    read_generations,
    start_generation,
)
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner, claim_prefix
from perdure.node.snapshots.pruning.pins import make_pin, save_pin
from perdure.storage.lmdb_store import LmdbStore
from perdure.storage.object_store import DirectoryStore

NOW_MS = 1_800_000_000_000
SUCCESSOR = SnapshotOwner(
    fingerprint="5e" * 16, cluster="restored", partition_count=8, software="0.7.0"
)
ROWS = [
    *((b"\x01order-%04d" % number, b"paid %d" % number) for number in range(500)),
    (b"\x02large", bytes(range(256)) * 8),
    (b"\x03lookalike", b"\xc1bl\x01 starts like a block"),
]

_UPGRADE_DATA = Path(__file__).parents[2] / "system/process/data/0.7.0.tar.xz"


def write_samples(folder: Path) -> None:
    """Creates two table files, ``packed`` and ``migrating``, and the destination ``sets``."""
    for name, plain_count in (("packed", 0), ("migrating", 250)):
        (folder / name).mkdir()
        with closing(LmdbStore(folder / name)) as store:
            store.commit([], [], ROWS[:plain_count])
            store.commit([], [], ROWS[plain_count:], may_pack=True)

    extract(_UPGRADE_DATA, folder, "sets")
    destination = DirectoryStore(folder / "sets")
    ((first, snapshot_set),) = list_all_sets(destination, read_generations(destination))
    for kind in ("manual", "upgrade"):
        save_pin(destination, make_pin(destination, snapshot_set, kind, NOW_MS))
    start_generation(destination, SUCCESSOR, first, snapshot_set, NOW_MS)
    claim_prefix(OwnGeneration(destination, SUCCESSOR), SUCCESSOR)


def extract(path: Path, folder: Path, prefix: str = "") -> None:
    with tarfile.open(path) as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # not in Debian's 3.11
        archive.extractall(folder, (each for each in archive if each.name.startswith(prefix)))


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as scratch:
        write_samples(Path(scratch))
        shutil.make_archive(sys.argv[1], "xztar", scratch)
