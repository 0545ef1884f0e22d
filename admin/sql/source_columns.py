"""Rows and columns of ``perdure_sources`` and ``perdure_parked``."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec

from perdure.admin.sql.key_ranges import Range, ScanRequirements
from perdure.admin.sql.read_view import ReadView
from perdure.engine.tables.sources import (
    ParkedRecord,
    SourcePartition,
    is_handler_key,
    partition_key_of_source,
    split_source_partition_key,
)

_SUFFIX_BYTES = 8
_SOURCE_PARTITION = msgspec.msgpack.Decoder(SourcePartition).decode
_PARKED = msgspec.msgpack.Decoder(ParkedRecord).decode


class SourcePartitionRow(NamedTuple):
    subscription: str
    part: str
    row: SourcePartition


class ParkedRow(NamedTuple):
    subscription: str
    part: str
    number: int
    row: ParkedRecord


def source_partition_rows(
    view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> Iterator[list[SourcePartitionRow]]:
    """Yields batches of ``perdure_sources`` rows, one row per source partition."""
    for batch in view.scan(ranges):
        yield [
            SourcePartitionRow(*split_source_partition_key(raw.key), _SOURCE_PARTITION(raw.value))
            for raw in batch
            if not is_handler_key(raw.key)
        ]


def parked_rows(
    view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> Iterator[list[ParkedRow]]:
    """Yields batches of ``perdure_parked`` rows, one row per parked record."""
    for batch in view.scan(ranges):
        yield [
            ParkedRow(
                *split_source_partition_key(raw.key[:-_SUFFIX_BYTES]),
                int.from_bytes(raw.key[-_SUFFIX_BYTES:]),
                _PARKED(raw.value),
            )
            for raw in batch
        ]


def _text(content: bytes | None) -> str | None:
    return None if content is None else content.decode(errors="replace")


SOURCE_PARTITION: dict[str, Callable[[Any], Any]] = {
    "partition_key": lambda record: partition_key_of_source(record.subscription, record.part),
    "subscription_id": lambda record: record.subscription,
    "part": lambda record: record.part,
    "position": lambda record: _text(record.row.position),
    "records": lambda record: record.row.record_count,
    "parked": lambda record: record.row.parked_count,
    "stop_reason": lambda record: record.row.stop_reason or None,
    "changed_at": lambda record: record.row.changed_at_ms,
}
PARKED: dict[str, Callable[[Any], Any]] = {
    "partition_key": lambda record: partition_key_of_source(record.subscription, record.part),
    "subscription_id": lambda record: record.subscription,
    "part": lambda record: record.part,
    "number": lambda record: record.number,
    "record_id": lambda record: record.row.id,
    "key": lambda record: _text(record.row.key),
    "reason": lambda record: record.row.reason,
    "parked_at": lambda record: record.row.parked_at_ms,
}
