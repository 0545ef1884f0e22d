"""Checks for the key ranges that a query scans."""

import itertools

from perdure.admin.sql.key_ranges import Range

NAMES = ["A", "AB", "A\x00", "B", "s" * 120, "t" * 120 + "1", "t" * 120 + "2", "u" * 230, "v" * 255]


def covers(ranges: list[Range], partition: int, key: bytes) -> bool:
    return any(r.partition == partition and r.lower <= key < r.upper for r in ranges)


def is_ordered(ranges: list[Range]) -> bool:
    pairs = itertools.pairwise(ranges)
    return all((a.partition, a.upper) < (b.partition, b.lower) for a, b in pairs)
