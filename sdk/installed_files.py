"""Recognizes libraries outside ``site-packages``, by the ``RECORD`` files that installers write.

``pip install --target`` and zip applications often put libraries in the same folder as the program.
This module avoids ``importlib.metadata``, which would slow down the start of every worker.
"""

import os
import sys
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

_FOLDERS_CACHED = 256  # more than any `sys.path` has entries


def is_library_file(path: str) -> bool:
    """Returns whether a file belongs to a library that is installed somewhere on ``sys.path``."""
    with suppress(OSError, ValueError):  # no working directory, or not a valid path
        path = os.path.realpath(path)
        for entry in sys.path:
            folder = os.path.join(_resolve(os.path.abspath(str(entry))), "")
            if path.startswith(folder) and path.removeprefix(folder) in _list_files(folder):
                return True
    return False


@lru_cache(maxsize=_FOLDERS_CACHED)
def _resolve(folder: str) -> str:
    return os.path.realpath(folder)


@lru_cache(maxsize=_FOLDERS_CACHED)
def _list_files(folder: str) -> set[str]:
    with suppress(OSError, ImportError):  # neither a readable folder nor an archive
        if os.path.isdir(folder):
            return _read_records(Path(folder))
        import zipfile
        import zipimport

        location = zipimport.zipimporter(folder)
        with zipfile.ZipFile(location.archive) as archive:
            return _read_records(zipfile.Path(archive, location.prefix))
    return set()


def _read_records(folder: Any) -> set[str]:
    files = set[str]()
    for entry in folder.iterdir():
        if entry.name.endswith(".dist-info") and (record := entry / "RECORD").exists():
            origin = entry / "direct_url.json"
            # A package that was installed from a local path is the user's own project.
            if not (origin.exists() and b'"file:' in origin.read_bytes()):
                for line in os.fsdecode(record.read_bytes()).splitlines():
                    files.add(line.rsplit(",", 2)[0])
    return files
