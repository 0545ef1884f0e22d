"""Direct access to a stopped node's tables, which fills them much faster than calls could."""

from pathlib import Path

import msgspec

from perdure.engine.tables.meta import META_KEY, Meta
from perdure.engine.tables.partition_store import PartitionStore
from perdure.storage.kv_store import MapFull
from perdure.storage.lmdb_store import LmdbStore


def open_store(folder: Path, partition: int, *, syncs: bool = True) -> PartitionStore:
    env = LmdbStore(folder, syncs=syncs)
    raw = env.get(META_KEY)
    assert raw is not None, "the node has written its tables"
    meta = msgspec.msgpack.decode(raw, type=Meta)
    return PartitionStore(env, meta.fingerprint, partition)


def commit(store: PartitionStore) -> None:
    flush = store.freeze()
    while True:
        try:
            flush.run()
        except MapFull:
            store.kv_store.grow()
        else:
            store.finish(flush)
            return
