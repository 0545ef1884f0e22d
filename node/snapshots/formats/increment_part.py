"""The part of an increment that precedes a time, which ends a point-in-time restore.

An increment can span a long time, because none is closed while the store hangs or the node is down.
"""

from collections.abc import Callable, Iterable

import msgspec
from msgspec.structs import asdict, replace

from perdure.node.registry.model import Registry
from perdure.node.snapshots.formats.increment_format import AppliedRecord, Increment


class IncrementPart(Increment, frozen=True, kw_only=True):
    """Each partition's records up to its first one after a time. This is never stored.

    The partitions' clocks may have differed, so pass it to ``make_consistent`` before applying it.
    """

    # The increment's other records.
    rest: tuple[AppliedRecord, ...]


def take_part(increment: Increment, until_ms: int, registry: bytes) -> IncrementPart:
    """Returns the changes up to a time. ``registry`` is the one that precedes the increment.

    Changes to registers have no time. They are left out, like the mistake that the restore is meant
    to undo, unless they add a deployment that the records may need.
    """
    records, rest = split_records(increment.records, lambda each: each.created_ms > until_ms)
    registers = increment.registers
    if registers is not None and not _adds_deployment(registry, registers[0], until_ms):
        registers = None
    part = replace(increment, records=records, registers=registers, is_final=False, lsns=())
    return IncrementPart(**asdict(part), rest=rest)


def split_records(
    records: Iterable[AppliedRecord], is_beyond: Callable[[AppliedRecord], bool]
) -> tuple[tuple[AppliedRecord, ...], tuple[AppliedRecord, ...]]:
    """Splits each partition's records before the first one that ``is_beyond``."""
    first, rest, ended = list[AppliedRecord](), list[AppliedRecord](), set[int]()
    for record in records:
        if is_beyond(record):
            ended.add(record.partition)
        (rest if record.partition in ended else first).append(record)
    return tuple(first), tuple(rest)


def _adds_deployment(before: bytes, after: bytes, until_ms: int) -> bool:
    if before == after:
        return False
    old, new = (msgspec.msgpack.decode(each, type=Registry).deployments for each in (before, after))
    return any(id not in old and each.created_at_ms <= until_ms for id, each in new.items())
