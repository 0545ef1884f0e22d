"""Passes ``python -W ignore...`` on to the processes that run a program's code.

A child process inherits ``PYTHONWARNINGS``, but not the interpreter's options. Other actions aren't
passed on, because ``-W error`` would make a working program fail.
"""

import os
import sys

_VARIABLE = "PYTHONWARNINGS"


def ignored_warnings() -> dict[str, str]:
    """Returns ``PYTHONWARNINGS`` for a child process, or an empty dict if it needs no change."""
    entries = text.split(",") if (text := os.environ.get(_VARIABLE)) else []
    missing = [each for each in sys.warnoptions if each not in entries and _can_pass_on(each)]
    return {_VARIABLE: ",".join(entries + missing)} if missing else {}


def _can_pass_on(option: str) -> bool:
    # Actions may be abbreviated, and the variable has no way to escape a comma.
    return option.startswith("i") and "," not in option
