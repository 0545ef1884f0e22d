"""Finds virtual objects by key when a SQL statement doesn't specify their service.

The storage keys of an object's rows share a prefix, called the object's *group*, which starts with
the service name. The search can therefore jump from one service to the next with a single lookup,
instead of reading every row. This technique is known as a skip scan.

Unless the statement filters by scope, the object may be in any partition.
"""

from collections.abc import Iterable, Sequence

from perdure.admin.sql.key_ranges import Range, ScanRequirements, texts_in
from perdure.admin.sql.read_view import ReadView
from perdure.engine.tables.keys import (
    after_prefix,
    group_length,
    object_group,
    service_of_group,
    service_prefix,
)

_GROUPS_MAX = 256


def searched_keys(need: ScanRequirements, service_column: str, key_column: str) -> list[str] | None:
    """Returns the object keys to look up, or None if a skip scan can't be used.

    A skip scan requires a statement that scans the table once and filters by key but not by
    service.
    """
    if len(need.scans) > 1:
        return None
    equal = need.scans[0].equal
    if key_column not in equal or service_column in equal:
        return None
    return texts_in(equal[key_column])


def groups_of_keys(
    view: ReadView, ranges: Sequence[Range], keys: Iterable[str]
) -> list[tuple[int, bytes]] | None:
    """Returns the table key prefixes under which objects with the given keys could be stored.

    Each object key is combined with every service found in ``ranges``, which must belong to a
    single table that is sorted by service and object key. The result is a list of ``(partition,
    prefix)`` pairs whose prefixes include the table ID, or None if there would be too many.
    """
    groups: list[tuple[int, bytes]] = []
    for partition, start, upper in ranges:
        lower = start
        while (first := view.first_key(partition, lower, upper)) is not None:
            if len(groups) >= _GROUPS_MAX:
                return None
            table, service = first[:1], service_of_group(first[1:])
            # The service name is too long to be stored in the group, so check every object.
            if service is None:
                group = table + first[1 : 1 + group_length(first[1:])]
                groups.append((partition, group))
                lower = after_prefix(group)
                continue
            groups += ((partition, table + object_group(service, key)) for key in keys)
            lower = after_prefix(table + service_prefix(service))
    return groups


def narrowed(view: ReadView, ranges: list[Range], keys: Iterable[str]) -> list[Range]:
    """Returns the parts of ``ranges`` that could hold objects with the given keys, in any service.

    If there are too many services to search one by one, ``ranges`` is returned unchanged.
    """
    groups = groups_of_keys(view, ranges, keys)
    if groups is None:
        return ranges
    return [Range(partition, group, after_prefix(group)) for partition, group in groups]
