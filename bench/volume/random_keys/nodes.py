"""Nodes whose partitions all have a copy of the same filled tables.

Keys in ``invocations`` and ``targets`` don't start with the partition key, so new calls are
scattered over a copy just as they would be over the partition's own rows.
"""

import json
import shutil
import urllib.request
from contextlib import closing
from pathlib import Path

import msgspec

from bench.systems.program import Program
from bench.volume.fill import continue_log, table_files
from bench.volume.random_keys.runs import read_runs_in
from bench.volume.random_keys.tables import PARTITIONS, provide_empty_node
from perdure.engine.tables.meta import META_KEY, Meta
from perdure.engine.tables.table_rows import TableId
from perdure.storage.lmdb_store import LmdbStore

_QUERY_SECONDS = 120


def create_data(
    kept: Path, tables: Path | None, folder: Path, partitions: int = PARTITIONS
) -> None:
    """Creates a data directory in ``folder``. Without ``tables``, it belongs to a new node."""
    shutil.copytree(provide_empty_node(kept, partitions) / "data", folder / "data")
    if tables is not None:
        files = sorted(table_files(folder), key=lambda file: int(file.parent.name))
        last_lsns = [_replace_tables(file, tables) for file in files]
        continue_log(folder, last_lsns)


def query(node: Program, statement: str) -> list[dict[str, object]]:
    """Returns the rows of a SQL statement."""
    url, body = f"http://127.0.0.1:{node.admin_port}/query", json.dumps({"query": statement})
    headers = {"content-type": "application/json", "accept": "application/json"}
    request = urllib.request.Request(url, body.encode(), headers)
    with urllib.request.urlopen(request, timeout=_QUERY_SECONDS) as response:
        rows: list[dict[str, object]] = json.load(response)["rows"]
    return rows


def flush(node: Program) -> None:
    """Makes the node write its tables, which it does before any query."""
    query(node, "SELECT count(*) FROM sys_promise")


def count_draining(folder: Path) -> int:
    """Returns how many partitions of an idle node are in a drain."""
    return sum(read_runs_in(file.parent).is_draining for file in table_files(folder))


def _replace_tables(file: Path, tables: Path) -> int:
    """Replaces a partition's rows except for its identity and rules. Returns its new last LSN."""
    with closing(LmdbStore(file.parent)) as store:
        meta = _read_meta(store)
        rules = list(store.scan(bytes([TableId.BOOK]), bytes([TableId.BOOK + 1])))
    shutil.copyfile(tables / "data.mdb", file)
    with closing(LmdbStore(file.parent)) as store:
        meta = msgspec.structs.replace(meta, applied_lsn=_read_meta(store).applied_lsn)
        store.commit([], [], [(META_KEY, msgspec.msgpack.encode(meta)), *rules], True)
    return meta.applied_lsn


def _read_meta(store: LmdbStore) -> Meta:
    return msgspec.msgpack.decode(store.get(META_KEY) or b"", type=Meta)
