"""Finds objects by their key alone: one look-up for each service, instead of a scan.

Groups begin with the service, so the services of a partition are found by as many look-ups. Without
a scope in the filters, any partition can have the object. Pure.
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
    """Returns the keys if a statement names keys and no services, in its only scan."""
    if len(need.scans) > 1:
        return None
    equal = need.scans[0].equal
    if key_column not in equal or service_column in equal:
        return None
    return texts_in(equal[key_column])


def groups_of_keys(
    view: ReadView, ranges: Sequence[Range], keys: Iterable[str]
) -> list[tuple[int, bytes]] | None:
    """Returns the groups that objects with these keys can have, by partition.

    ``ranges`` are of one table whose keys begin with a group. A group begins with the number of the
    table. Returns None if there are too many services.
    """
    groups: list[tuple[int, bytes]] = []
    for partition, start, upper in ranges:
        lower = start
        while (first := view.first_key(partition, lower, upper)) is not None:
            if len(groups) >= _GROUPS_MAX:
                return None
            table, service = first[:1], service_of_group(first[1:])
            if service is None:  # its name is too long for a group, so each object is looked at
                group = table + first[1 : 1 + group_length(first[1:])]
                groups.append((partition, group))
                lower = after_prefix(group)
                continue
            groups += ((partition, table + object_group(service, key)) for key in keys)
            lower = after_prefix(table + service_prefix(service))
    return groups


def narrowed(view: ReadView, ranges: list[Range], keys: Iterable[str]) -> list[Range]:
    """Returns the ranges of the objects with these keys, or all if they can't be found."""
    groups = groups_of_keys(view, ranges, keys)
    if groups is None:
        return ranges
    return [Range(partition, group, after_prefix(group)) for partition, group in groups]
