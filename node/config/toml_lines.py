"""Finds the line numbers of keys in a TOML file, for error messages.

``tomllib`` doesn't report positions, so this module scans for ``[table]`` headers and ``key =
value`` lines. Keys that use any other syntax get no line number.
"""

import re

_TABLE = re.compile(r"\s*\[\s*([A-Za-z0-9_.\s-]+?)\s*\]\s*(?:#.*)?")
_KEY = re.compile(r"\s*([A-Za-z0-9_-]+(?:\s*\.\s*[A-Za-z0-9_-]+)*)\s*=")


def lines_of_keys(text: str) -> dict[tuple[str, ...], int]:
    """Maps key paths to 1-based line numbers. A table maps to the line of its header."""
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
