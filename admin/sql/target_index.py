"""Key ranges in the ``targets`` index, which sorts invocations by service, object and time.

Each index key contains the service name, object key, creation time and invocation id. Long service
names and object keys are hashed. A service's objects are adjacent. Invocations are sorted by
creation time within each object, or within the whole service if it isn't keyed.
"""

from perdure.admin.sql.key_ranges import (
    ALWAYS,
    KEY_COLUMN,
    SERVICE_COLUMN,
    Range,
    Restriction,
    ScanRequirements,
    Span,
    merged,
    partitions_of,
    texts_in,
)
from perdure.admin.sql.status_index import creation_span
from perdure.engine.tables.keys import after_prefix, object_group, service_prefix
from perdure.engine.tables.partition_store import TableId

TARGET_KEY_COLUMNS = frozenset({"partition_key", "id", "created_at", SERVICE_COLUMN, KEY_COLUMN})
_TABLE = bytes((TableId.TARGETS,))


def target_ranges(need: ScanRequirements, count: int) -> list[Range]:
    """Returns the ``targets`` index ranges for the services and objects that a statement selects.

    Every scan in ``need`` must filter by service. ``count`` is the number of partitions.
    """
    ranges: list[Range] = []
    for scan in need.scans:
        span = creation_span(scan)
        if span.lower >= span.upper:
            continue
        if KEY_COLUMN in scan.equal:
            ranges += _ranges_of_objects(scan, span, count)
        else:
            ranges += _ranges_of_services(scan, count)
    # No group is a prefix of another, so merging never joins two objects or breaks the time order.
    return merged(ranges)


def object_range(partition: int, group: bytes, span: Span) -> Range:
    """Returns the index range of one object's invocations that were created within ``span``.

    ``group`` is the prefix shared by the object's index keys, including the table ID.
    """
    lower = group + max(span.lower, 0).to_bytes(8)
    if span.upper >= ALWAYS.upper:
        return Range(partition, lower, after_prefix(group))
    return Range(partition, lower, group + span.upper.to_bytes(8))


def _ranges_of_objects(scan: Restriction, span: Span, count: int) -> list[Range]:
    ranges: list[Range] = []
    services = texts_in(scan.equal[SERVICE_COLUMN])
    for key in texts_in(scan.equal[KEY_COLUMN]):
        known = partitions_of(scan, count, KEY_COLUMN)
        partitions = range(count) if known is None else sorted(known)
        for service in services:
            group = _TABLE + object_group(service, key)
            ranges += (object_range(partition, group, span) for partition in partitions)
    return ranges


def _ranges_of_services(scan: Restriction, count: int) -> list[Range]:
    ranges: list[Range] = []
    partitions = partitions_of(scan, count)
    for service in texts_in(scan.equal[SERVICE_COLUMN]):
        prefix = _TABLE + service_prefix(service)
        upper = after_prefix(prefix)
        ranges += (
            Range(partition, prefix, upper)
            for partition in (range(count) if partitions is None else sorted(partitions))
        )
    return ranges
