"""Keeps perdure's own modules and assets available to a node whose release is replaced.

A node imports many modules on first use. If it is installed behind a symlink, they would come from
the next release, which may have another version. Its own release may also be deleted at any time,
so the node reads from there while it can, and keeps a compressed copy in memory for afterwards.
"""

import os
import sys
import zlib
from collections.abc import Sequence
from importlib.machinery import ModuleSpec, SourceFileLoader
from importlib.util import spec_from_file_location
from pathlib import Path

ROOT = Path(__file__).absolute().parents[1]
"""The folder of the ``perdure`` package, by the path through which it was imported."""

_copies = dict[str, bytes]()  # keyed by the path in the pinned folder
_pinned = ROOT


def hold() -> None:
    """Makes this process use the package's files as they are now, whatever happens to its link."""
    global _pinned
    _pinned = ROOT.resolve()
    for folder, folders, names in os.walk(_pinned, followlinks=True):
        folders[:] = [each for each in folders if each != "__pycache__"]
        for path in (os.path.join(folder, name) for name in names):
            if os.path.isfile(path):
                _copies[path] = zlib.compress(Path(path).read_bytes(), 1)
    sys.meta_path.insert(0, _Finder())


def is_held() -> bool:
    return bool(_copies)


def list_files(folder: str) -> list[str]:
    """Returns the files below one of the package's folders, relative to it and in order."""
    top = _pinned / folder
    paths = map(Path, _copies) if _copies else filter(Path.is_file, top.rglob("*"))
    return sorted(each.relative_to(top).as_posix() for each in paths if each.is_relative_to(top))


def read_file(name: str) -> bytes:
    """Returns the contents of a file, given its path in the package.

    Raises:
        OSError: There is no such file.
    """
    return _read(str(_pinned / name))


def _read(path: str) -> bytes:
    try:
        return Path(path).read_bytes()
    except OSError:
        if path not in _copies:
            raise
        return zlib.decompress(_copies[path])


class _Loader(SourceFileLoader):
    def get_data(self, path: str) -> bytes:
        return _read(path)


class _Finder:
    def find_spec(
        self, name: str, path: Sequence[str] | None, target: object = None
    ) -> ModuleSpec | None:
        top, *parts = name.split(".")
        if top != "perdure":
            return None
        stem = str(_pinned.joinpath(*parts))
        for file in (f"{stem}/__init__.py", f"{stem}.py"):
            if file in _copies:
                return spec_from_file_location(name, file, loader=_Loader(name, file))
        raise ModuleNotFoundError(f"No module named {name!r}", name=name)
