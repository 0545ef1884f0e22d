"""Measures a process's memory use, and parses memory sizes."""

import re
import resource
import sys

_STATM = "/proc/self/statm"
_SIZE = re.compile(r"(\d+(?:\.\d+)?) ?(?:([KMG])(I?)B?|B)")


def resident_bytes() -> int:
    """Returns the resident set size, or its peak on systems without ``/proc``."""
    try:
        return _read_resident_bytes(_STATM)
    except OSError:
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        return peak if sys.platform == "darwin" else peak * 1024


def resident_bytes_of(pid: int) -> int | None:
    """Returns another process's resident set size, or None if ``/proc`` doesn't have it."""
    try:
        return _read_resident_bytes(_STATM.replace("self", str(pid)))
    except OSError:
        return None


def parse_memory(text: str) -> int:
    """Parses a size such as ``500MB``, ``2GiB`` or ``512Mi`` into bytes.

    Raises:
        ValueError: The text is not a positive number with a unit.
    """
    match = _SIZE.fullmatch(text.strip().upper())
    if match is not None:
        power = " KMG".index(match[2] or " ")
        if size := int(float(match[1]) * (1024 if match[3] else 1000) ** power):
            return size
    raise ValueError(f"{text!r} is not an amount of memory, such as 500MB or 2GiB")


def _read_resident_bytes(path: str) -> int:
    with open(path, encoding="ascii") as file:
        return int(file.read().split()[1]) * resource.getpagesize()
