"""Lets a new Python process import perdure, wherever this process has found it.

After ``pip install --target``, perdure may be on ``sys.path`` only because the program has put it
there, or because it is in the program's folder.
"""

import os
import site
from contextlib import suppress
from functools import cache
from pathlib import Path

import msgspec

_ROOTS = (Path(__file__).absolute().parents[2], Path(msgspec.__file__).absolute().parents[1])


def python_path() -> dict[str, str]:
    """Returns ``PYTHONPATH`` for a child process, or an empty dict if it needs no change."""
    entries = text.split(os.pathsep) if (text := os.environ.get("PYTHONPATH")) else []
    missing = [root for root in _find_unusual_roots() if root not in entries]
    return {"PYTHONPATH": os.pathsep.join(entries + missing)} if missing else {}


@cache
def _find_unusual_roots() -> list[str]:
    """Returns the folders with perdure and its dependencies that Python doesn't search by default.

    The others stay out of ``PYTHONPATH``, which also affects any other Python that a step starts.
    """
    folders = [*site.getsitepackages(), site.getusersitepackages()]
    usual = {*folders}
    for folder in folders:
        for file in Path(folder).glob("*.pth"):  # editable installations
            with suppress(OSError):
                usual.update(os.fsdecode(file.read_bytes()).splitlines())
    return [root for root in dict.fromkeys(map(str, _ROOTS)) if root not in usual]
