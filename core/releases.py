"""Release numbers, and the oldest release that this one runs beside."""

import re

PREVIOUS_RELEASE = "0.13.0"
"""Nodes, workers and servers of earlier releases are refused. Their data still opens."""

RELEASE_HEADER = "x-perdure-release"
"""The header in which clients and workers state their release. Release 0.13.0 sends none."""


def parse_release(text: str) -> tuple[int, ...]:
    """Returns the three numbers of a release such as "0.14.0rc1", or () if it isn't one."""
    match = re.match(r"(\d{1,9})\.(\d{1,9})(?:\.(\d{1,9}))?", text)
    return tuple(map(int, match.groups("0"))) if match else ()


def is_older(release: str, than: str = PREVIOUS_RELEASE) -> bool:
    """Returns whether ``release`` is known to precede another, by default the previous one."""
    return () < parse_release(release) < parse_release(than)
