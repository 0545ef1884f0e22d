"""A skip scan that finds objects by key when the service isn't known.

An object's rows share a key prefix, called its group, that starts with the service name. A
partition's services can therefore be enumerated with one lookup each instead of a full scan. Unless
the filters specify a scope, the object may be in any partition.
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
