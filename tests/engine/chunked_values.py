"""Writes state that is large enough to be stored in chunks, and measures the tables."""

import random

from tests.engine import entries as e
from tests.engine.engine_harness import EngineHarness, harness_at

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import CHUNKED_STATE
from perdure.engine.tables.partition_store import TableId

CHAT = e.exclusive("ada")
VALUE = random.Random(1).randbytes(20_000)
CHUNK_TABLES = (TableId.CHUNKS, TableId.CHUNK_COUNTS, TableId.CHUNK_ROOTS)


def chunking_harness(version: int = CHUNKED_STATE) -> EngineHarness:
    return harness_at(version)


def update(
    harness: EngineHarness, old: bytes, new: bytes, retention: tuple[int, int] = (e.DAY_MS,) * 2
) -> InvocationId:
    """Runs a call that reads a value and writes another one."""
    id = harness.invoke(CHAT, retention=retention)
    harness.end(id, e.get_eager_state(b"list", old), e.set_state(b"list", new), e.output())
    return id


def stored_bytes(harness: EngineHarness, *tables: TableId) -> int:
    rows = harness.partitions[0].tables()
    return sum(len(key) + len(row) for key, row in rows.items() if key[0] in tables)


def payloads(harness: EngineHarness, id: InvocationId) -> list[bytes]:
    return [entry.payload for _, entry in harness.entries(id)]
