"""Decides whether to use colours in terminal output."""

import os
from typing import TextIO


def are_colours_allowed() -> bool:
    """Returns False if ``NO_COLOR`` is set (see no-color.org) or the terminal is dumb."""
    return not os.environ.get("NO_COLOR") and os.environ.get("TERM") != "dumb"


def is_coloured(stream: TextIO) -> bool:
    """Returns whether output to a stream should be coloured by default."""
    return stream.isatty() and are_colours_allowed()
