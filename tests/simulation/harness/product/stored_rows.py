"""Reads the rows of all tables as bytes, without knowing their formats."""

from collections.abc import Iterable, Iterator

from perdure.engine.tables.partition_store import Flush, PartitionStore
from perdure.engine.tables.table_rows import TableId
from perdure.storage.memory import MemoryStore, MemoryTables

_ALL_KEYS = b"", b"\xff"


def tables_containing(stores: Iterable[PartitionStore], text: str = "") -> list[str]:
    """Returns the names of the tables that have a row with this text in its key or value."""
    needle = text.encode()
    rows = (row for store in stores for row in _read_rows(store))
    return sorted({TableId(key[0]).name for key, value in rows if needle in key + value})


def _read_rows(store: PartitionStore) -> Iterator[tuple[bytes, bytes]]:
    """Flushes the memtables into a copy of the tables, which leaves the partition undisturbed."""
    copy = MemoryStore(MemoryTables(dict(store.kv_store.scan(*_ALL_KEYS))))
    for memtable in (store.frozen, store.active):
        if memtable is not None:
            Flush(copy, memtable, store.opened_meta).run()
            copy.refresh()
    return copy.scan(*_ALL_KEYS)
