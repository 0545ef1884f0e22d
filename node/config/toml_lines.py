"""Finds the line numbers of keys in a TOML file, for error messages. Pure.

``tomllib`` keeps no positions. This module finds ``key = value`` lines below ``[table]`` lines.
Keys that are written in another way have no line number.
"""

import re

_TABLE = re.compile(r"\s*\[\s*([A-Za-z0-9_.\s-]+?)\s*\]\s*(?:#.*)?")
_KEY = re.compile(r"\s*([A-Za-z0-9_-]+(?:\s*\.\s*[A-Za-z0-9_-]+)*)\s*=")


def lines_of_keys(text: str) -> dict[tuple[str, ...], int]:
    """Returns line numbers, from 1, by key path. A table has the line of its header."""
    line_numbers: dict[tuple[str, ...], int] = {}
    table: tuple[str, ...] = ()
    for number, line in enumerate(text.splitlines(), start=1):
        header = _TABLE.fullmatch(line)
        if header is not None:
            table = _split(header[1])
            line_numbers.setdefault(table, number)
        elif (key := _KEY.match(line)) is not None:
            line_numbers.setdefault((*table, *_split(key[1])), number)
    return line_numbers


def _split(dotted: str) -> tuple[str, ...]:
    return tuple(part.strip() for part in dotted.split("."))
