"""``python -m bench.volume.fill FOLDER``: creates a full node's data directory in FOLDER/data.

The calls end at the present, and the oldest are about to expire. If FOLDER has been filled before,
the command continues its history up to the present, and ignores the options that describe it.
"""

import argparse
import asyncio
import gc
import json
import os
import shutil
import sys
import time
import urllib.request
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from functools import partial
from multiprocessing import get_context
from pathlib import Path

import lmdb
import msgspec

from bench.processes import ROOT
from bench.rounds import say
from bench.systems.program import Program
from bench.tables import open_store
from bench.volume.history import History
from bench.volume.mix import Mix
from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.protocol import segment_chain
from perdure.storage import lmdb_store
from perdure.storage.data_directory import PARTITIONS_FOLDER, lock_folder, open_disk

PROGRAM = ROOT / "bench" / "apps" / "stored_app.py"
_PLAN_FILE = "fill.json"
_DAY_S = 86_400
# A flush copies the pages that it changes, so larger ones would leave much of the file unused.
_FLUSHES_PER_RETENTION = 200
_PROGRESS_SECONDS = 20


class Plan(msgspec.Struct, frozen=True):
    """Describes the history in a folder. Its retention is the time that ``stored`` calls take."""

    stored: int
    calls_per_s: float
    partitions: int
    aged_periods: float
    is_small: bool = False
    deployment: str = ""

    @property
    def retention_ms(self) -> int:
        return round(1e3 * self.stored / self.calls_per_s)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.volume.fill", description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--stored", type=int, default=5_000_000, help="the number of invocations")
    parser.add_argument("--rate", type=float, help="calls per second (default: STORED in a day)")
    parser.add_argument("--partitions", type=int, default=8)
    parser.add_argument(
        "--age", type=float, default=0, help="further retention periods, with a flush per second"
    )
    parser.add_argument("--small", action="store_true", help="use one digit for each payload")
    parser.add_argument("--processes", type=int, default=os.cpu_count())
    options = parser.parse_args()
    folder = options.folder.resolve()
    if not (folder / _PLAN_FILE).exists():
        rate = options.rate or options.stored / _DAY_S
        _create(folder, Plan(options.stored, rate, options.partitions, options.age, options.small))
    plan, node = read_plan(folder), node_folder(folder)
    lock = lock_folder(node)
    with ProcessPoolExecutor(options.processes, get_context("spawn")) as pool:
        fill = partial(pool.map, partial(_fill_partition, node, plan), range(plan.partitions))
        ends = list(fill())
        if plan.partitions > options.processes:  # The first partitions have fallen behind.
            ends = list(fill())
    continue_log(folder, ends)
    os.sync()
    lock.release()
    size = tables_bytes(folder)
    say(f"{folder.name}: {size / 1e6:,.0f} MB, or {size / plan.stored:,.0f} bytes per invocation")


def continue_log(folder: Path, last_lsns: list[int]) -> None:
    """Lets a stopped node start on tables that were written without its log."""
    asyncio.run(_restart_log(node_folder(folder), last_lsns))


def read_plan(folder: Path) -> Plan:
    return msgspec.json.decode((folder / _PLAN_FILE).read_bytes(), type=Plan)


def node_folder(folder: Path) -> Path:
    return next((folder / "data").glob(f"*/{PARTITIONS_FOLDER}")).parent


def table_files(folder: Path) -> list[Path]:
    return sorted((folder / "data").glob(f"*/{PARTITIONS_FOLDER}/*/data.mdb"))


def tables_bytes(folder: Path) -> int:
    return sum(file.stat().st_size for file in table_files(folder))


def folder_bytes(folder: Path) -> int:
    """Returns the size of the files in a folder, which a node may be changing."""
    size = 0
    for file in folder.rglob("*"):
        with suppress(FileNotFoundError):
            size += file.stat().st_size if file.is_file() else 0
    return size


def _create(folder: Path, plan: Plan) -> None:
    """Lets a real node create the data directory and register the handlers."""
    folder.mkdir(parents=True, exist_ok=True)
    node = Program(folder, PROGRAM, [f"worker.partition-count={plan.partitions}"])
    try:
        node.launch()
        node.prepare()
        with urllib.request.urlopen(f"http://127.0.0.1:{node.admin_port}/deployments") as response:
            deployment = json.load(response)["deployments"][0]["id"]
        node.shut_down()
    finally:
        node.stop()
    plan = msgspec.structs.replace(plan, deployment=deployment)
    (folder / _PLAN_FILE).write_bytes(msgspec.json.encode(plan))


def _fill_partition(node: Path, plan: Plan, partition: int) -> int:
    """Continues a partition's history up to the present, and returns its last LSN."""
    # Neither durability nor resident memory matters here, and both cost much time.
    lmdb.open = partial(lmdb.Environment, sync=False, metasync=False)  # type: ignore[assignment]
    lmdb_store.LMDB_COMMITS_PER_RELEASE = sys.maxsize
    gc.disable()
    store = open_store(node / PARTITIONS_FOLDER / str(partition), partition)
    mix, retention_ms = Mix(plan.stored), plan.retention_ms
    history = History(
        store, partition, plan.partitions, mix, plan.deployment, retention_ms, plan.is_small
    )
    # Going back any further would only write rows that expire again.
    earliest_ms = _now_ms() - round((1 + plan.aged_periods) * retention_ms)
    is_new = not store.expiries.scan(b"", 1)
    store.time_ms = earliest_ms if is_new else max(store.time_ms, earliest_ms)
    ages_from_ms = store.time_ms + is_new * retention_ms if plan.aged_periods else sys.maxsize
    gap_ms = 1e3 * plan.partitions / plan.calls_per_s
    call_at_ms, reported_at, calls = store.time_ms + gap_ms, time.monotonic(), 0
    while call_at_ms < (now_ms := _now_ms()):
        flush_ms = 1_000 if call_at_ms >= ages_from_ms else retention_ms // _FLUSHES_PER_RETENTION
        flush_at_ms = min(max(store.time_ms + flush_ms, round(call_at_ms)), now_ms)
        while round(call_at_ms) <= flush_at_ms:
            history.add_call(round(call_at_ms))
            call_at_ms, calls = call_at_ms + gap_ms, calls + 1
        history.expire(flush_at_ms)
        store.time_ms = flush_at_ms
        store.flush_inline()
        if time.monotonic() - reported_at > _PROGRESS_SECONDS:
            left = (now_ms - call_at_ms) / gap_ms
            say(f"{node.parents[1].name}/{partition}: {calls:,} calls written, {left:,.0f} to go")
            reported_at = time.monotonic()
            gc.collect()
    store.close()
    return store.applied_lsn


async def _restart_log(node: Path, last_lsns: list[int]) -> None:
    """Replaces the log with an empty one that continues the tables, as a restore does."""
    metadata = FileMetadata(open_disk(node))
    for partition, lsn in enumerate(last_lsns):
        register = await metadata.get(partition_key(partition))
        assert register is not None
        epoch = decode_meta(register).epoch
        meta = msgspec.structs.replace(segment_chain.empty(), epoch=epoch, trim_lsn=lsn + 1)
        await metadata.cas(partition_key(partition), register.version, msgspec.msgpack.encode(meta))
    shutil.rmtree(node / "wal", ignore_errors=True)


def _now_ms() -> int:
    return time.time_ns() // 1_000_000


if __name__ == "__main__":
    main()
