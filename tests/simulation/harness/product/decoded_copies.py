"""Checks that a proposed command changes the tables exactly as its decoded copy does.

A leader applies the object that it proposed, whereas followers and restores decode the record. Here
every partition gets a twin that sees only decoded records, and each flush compares the two.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, cast
from unittest.mock import patch

from tests.simulation.harness.node.simulated_node import Violation

from perdure.core.limits import LMDB_KEY_BYTES_MAX
from perdure.engine.commands.commands import Command, decode_command
from perdure.engine.state_machine import Origin, StateMachine
from perdure.engine.tables.meta import META_KEY
from perdure.engine.tables.partition_store import Flush, PartitionStore
from perdure.engine.tables.table_rows import TableId
from perdure.node.partition.processor import Processor
from perdure.storage.memory import MemoryStore, MemoryTables

_Row = tuple[bytes, bytes]


class _Changes:
    """Collects what a flush would commit."""

    def __init__(self, flush: Flush) -> None:
        self.rows: set[tuple[bytes, bytes | None]] = set()
        Flush(cast(Any, self), flush._memtable, flush.meta).run()

    def commit(
        self, cleared: Sequence[_Row], deleted: Sequence[bytes], written: Sequence[_Row], *_: bool
    ) -> None:
        self.rows = {*cleared, *((key, None) for key in deleted), *written}
        self.rows = {row for row in self.rows if row[0] != META_KEY}


@contextmanager
def comparing_decoded_copies() -> Iterator[None]:
    """Raises ``Violation`` at the end of the block if any partition has differed from its twin."""
    apply_committed, apply = Processor._apply_committed, Processor._apply
    freeze = PartitionStore.freeze
    twins: dict[PartitionStore, PartitionStore] = {}
    payloads: dict[Processor, bytes] = {}
    differing: set[str] = set()

    def note_payload(self: Processor, lsn: int, epoch: int, record: Any, context: Any) -> None:
        payloads[self] = record.payload
        apply_committed(self, lsn, epoch, record, context)

    def apply_twice(
        self: Processor, lsn: int, epoch: int, now_ms: int, command: Command, origin: Origin | None
    ) -> Any:
        twin = twins.pop(self.store, None)
        if twin is None or twin.applied_lsn != self.store.applied_lsn:  # opened or replaced
            twin = _copy(self.store)
        payload = payloads.pop(self, None)
        result = apply(self, lsn, epoch, now_ms, command, origin)
        decoded = command if payload is None else decode_command(payload)
        machine = StateMachine(twin, self.partition, self.partition_count)
        machine.apply(lsn, epoch, now_ms, decoded, origin)
        twins[self.store] = twin
        return result

    def freeze_and_compare(self: PartitionStore) -> Flush:
        flush = freeze(self)
        if (twin := twins.get(self)) and twin.applied_lsn == self.applied_lsn:
            twin_flush = freeze(twin)
            rows = _Changes(flush).rows ^ _Changes(twin_flush).rows
            # A leader's scans write index rows early, and may then delete what was never stored.
            differing.update(
                TableId(key[0]).name for key, row in rows if twin.kv_store.get(key) != row
            )
            twin_flush.run()
            twin.finish(twin_flush)
        return flush

    with (
        patch.object(Processor, "_apply_committed", note_payload),
        patch.object(Processor, "_apply", apply_twice),
        patch.object(PartitionStore, "freeze", freeze_and_compare),
    ):
        yield
    for store in twins:
        store.frozen = None  # of a node that crashed during a flush
        freeze_and_compare(store)
    if differing:
        raise Violation(f"decoded commands give other rows than proposed ones: {sorted(differing)}")


def _copy(store: PartitionStore) -> PartitionStore:
    """Copies tables that have no unflushed changes."""
    rows = dict(store.kv_store.scan(b"", b"\xff" * LMDB_KEY_BYTES_MAX))
    meta = store.opened_meta
    return PartitionStore(MemoryStore(MemoryTables(rows)), meta.fingerprint, meta.partition)
