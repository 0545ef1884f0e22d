"""The CPU time of work on a whole partition, relative to reading each of its rows in Python."""

import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path

from bench.ratios.rows import Row, Run, measure_pairs
from perdure.core.limits import TABLES_BATCH_BYTES
from perdure.node.snapshots.formats.row_chunks import ChunkSizes, Packer, unpack_chunks
from perdure.node.snapshots.formats.snapshot_format import Chunk
from perdure.node.snapshots.formats.table_backup import FolderImage, install_tables, read_meta
from perdure.node.snapshots.formats.table_digest import ExactDigest
from perdure.node.snapshots.formats.table_parts import verify_part
from perdure.storage.lmdb_files import read_rows
from perdure.storage.lmdb_store import LmdbStore


def measure_whole_tables(run: Run) -> Iterator[Row]:
    folder = run.nodes.folder / "whole-tables"
    options = ("--stored", str(run.size(100_000)), "--partitions", "1", "--processes", "1")
    fill = (sys.executable, "-m", "bench.volume.fill", str(folder), "--small", *options)
    subprocess.run(fill, check=True, stdout=sys.stderr)
    tables, scratch = next(folder.glob("data/*/partitions/0")), folder / "scratch"
    first, contents = _pack(tables, None)
    operations: list[tuple[str, Callable[[], object], float]] = [
        ("Digest", partial(_digest, tables), 1.2),
        ("Copy to a replica, on both nodes", partial(_copy, tables, scratch), 2),
        ("Restore", partial(_restore, first, contents, scratch), 1),
        ("Snapshot of unchanged tables", partial(_pack, tables, first), 0.5),
        ("Rewrite after an erasure", partial(_rewrite, tables), 2),
    ]
    scan = partial(_cpu_s, lambda: sum(1 for _ in read_rows(tables, b"")), scratch)
    for what, operation, ratio_max in operations:
        rounds = measure_pairs(partial(_cpu_s, operation, scratch), scan)
        yield Row(f"{what} / a scan of all rows", rounds, "s", ratio_max)
    shutil.rmtree(folder)


def _cpu_s(operation: Callable[[], object], scratch: Path) -> float:
    shutil.rmtree(scratch, ignore_errors=True)
    began = time.process_time()
    operation()
    return time.process_time() - began


def _digest(tables: Path) -> None:
    with closing(LmdbStore(tables)) as store, closing(store.snapshot()) as snapshot:
        digest = ExactDigest(snapshot)
        while digest.read_chunk():
            pass


def _copy(tables: Path, scratch: Path) -> None:
    with (
        closing(LmdbStore(tables)) as source,
        closing(source.snapshot()) as snapshot,
        closing(LmdbStore(scratch, 1 << 32)) as target,
    ):
        lower = b""
        while batch := snapshot.batch(lower, TABLES_BATCH_BYTES):
            target.add_batches([verify_part(list(batch.pack()), after=lower[:-1])])
            lower = batch.upper


def _pack(tables: Path, previous: Packer | None) -> tuple[Packer, list[bytes]]:
    """Packs a snapshot, and returns the content of its new packs, which are named by position."""
    sizes, contents = ChunkSizes(), list[bytes]()
    packer = Packer(
        FolderImage(tables, read_meta(tables)),
        previous.packs() if previous else (),
        previous.stretches if previous else {},
        chunk_bytes=sizes.chunk_bytes_min,
        pack_bytes=sizes.pack_bytes,
        has_blocks=True,
    )
    while not packer.is_done:
        if (content := packer.read()) is not None:
            packer.on_stored(str(len(contents)), Chunk(len(content), len(content), "", "none"))
            contents.append(content)
    return packer, contents


def _restore(packer: Packer, contents: list[bytes], scratch: Path) -> None:
    parts = (unpack_chunks(p, contents[int(p.name)], has_blocks=True) for p in packer.packs())
    install_tables(parts, scratch, may_pack=True)


def _rewrite(tables: Path) -> None:
    with closing(LmdbStore(tables)) as store:
        store.begin_compaction().rewrite()  # Closing the store discards the copy.
