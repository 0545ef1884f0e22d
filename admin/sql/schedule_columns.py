"""Rows and columns of ``perdure_schedules`` and ``perdure_schedule_runs``."""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec

from perdure.admin.sql.key_ranges import Range, ScanRequirements, merged, texts_in, whole_tables
from perdure.admin.sql.read_view import ReadView
from perdure.core.hashing import key_partition_key
from perdure.core.ids import format_invocation_id, partition_of
from perdure.engine.tables.keys import after_prefix
from perdure.engine.tables.partition_store import TableId
from perdure.engine.tables.schedules import (
    Overlap,
    Schedule,
    ScheduleRun,
    schedule_key,
    split_schedule_key,
)
from perdure.node.schedules.description import (
    CAUSES,
    RUN_STATUSES,
    next_time,
    plan_text,
    status_of,
    target_of,
)
from perdure.node.schedules.fields import OVERLAP_NAMES

_SUFFIX_BYTES = 8
_SCHEDULE = msgspec.msgpack.Decoder(Schedule).decode
_RUN = msgspec.msgpack.Decoder(ScheduleRun).decode


class ScheduleRow(NamedTuple):
    name: str
    row: Schedule


class RunRow(NamedTuple):
    name: str
    planned_ms: int
    run: ScheduleRun


def schedule_ranges(table: TableId, need: ScanRequirements, count: int) -> list[Range]:
    """Returns the ranges to read from a table that is sorted by schedule name."""
    ranges: list[Range] = []
    for scan in need.scans:
        if "name" not in scan.equal:
            return whole_tables(table, range(count))
        for name in texts_in(scan.equal["name"]):
            lower = bytes([table]) + schedule_key(name)
            partition = partition_of(key_partition_key(name), count)
            ranges.append(Range(partition, lower, after_prefix(lower)))
    return merged(ranges)


def schedule_rows(
    view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> Iterator[list[ScheduleRow]]:
    """Yields batches of ``perdure_schedules`` rows from the given key ranges."""
    for batch in view.scan(ranges):
        yield [ScheduleRow(split_schedule_key(raw.key), _SCHEDULE(raw.value)) for raw in batch]


def run_rows(view: ReadView, need: ScanRequirements, ranges: list[Range]) -> Iterator[list[RunRow]]:
    """Yields batches of ``perdure_schedule_runs`` rows from the given key ranges."""
    for batch in view.scan(ranges):
        yield [
            RunRow(
                split_schedule_key(raw.key[:-_SUFFIX_BYTES]),
                int.from_bytes(raw.key[-_SUFFIX_BYTES:]),
                _RUN(raw.value),
            )
            for raw in batch
        ]


SCHEDULE: dict[str, Callable[[Any], Any]] = {
    "partition_key": lambda record: key_partition_key(record.name),
    "name": lambda record: record.name,
    "status": lambda record: status_of(record.row),
    "target": lambda record: record.row.definition.call,
    "target_service_name": lambda record: target_of(record.row)[0],
    "target_service_key": lambda record: target_of(record.row)[2],
    "target_handler_name": lambda record: target_of(record.row)[1],
    "plan": lambda record: plan_text(record.row),
    "next_at": lambda record: next_time(record.row) or None,
    "overlap": lambda record: OVERLAP_NAMES[Overlap(record.row.definition.overlap)],
    "running": lambda record: len(record.row.running),
    "queued": lambda record: len(record.row.queued),
    "failures": lambda record: record.row.failures,
    "is_from_code": lambda record: record.row.definition.is_from_code,
    "paused_at": lambda record: record.row.paused_at_ms or None,
    "pause_reason": lambda record: record.row.pause_reason or None,
    "created_at": lambda record: record.row.created_at_ms,
    "changed_at": lambda record: record.row.changed_at_ms,
}
RUN: dict[str, Callable[[Any], Any]] = {
    "partition_key": lambda record: key_partition_key(record.name),
    "name": lambda record: record.name,
    "planned_at": lambda record: record.planned_ms,
    "status": lambda record: RUN_STATUSES[record.run.status],
    "cause": lambda record: CAUSES[record.run.cause],
    "invocation_id": lambda record: format_invocation_id(record.run.id) if record.run.id else None,
    "started_at": lambda record: record.run.started_at_ms or None,
    "ended_at": lambda record: record.run.ended_at_ms or None,
    "reason": lambda record: record.run.reason or None,
}
