"""Records the modification times of source files as they are imported, for ``perdure dev``.

If the times were read only after the program had loaded, an edit made during loading wouldn't
trigger a reload.
"""

import sys
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import cache
from importlib.machinery import ModuleSpec
from importlib.util import cache_from_source
from pathlib import Path
from types import ModuleType

from perdure.sdk.installed_files import is_library_file


class SourceTimes:
    """An import hook that records when each source file was last modified.

    ``on_read`` receives the path and the modification time before Python reads the file.
    """

    def __init__(self, on_read: Callable[[dict[Path, int]], None]) -> None:
        self._times: dict[Path, int] = {}
        self._on_read = on_read

    def install(self) -> None:
        """Adds this finder to ``sys.meta_path``, so that it sees all subsequent imports."""
        sys.meta_path.insert(0, self)

    def of(self, files: Iterable[Path]) -> dict[Path, int]:
        """Maps each file to its mtime at import, or to its current mtime if it wasn't imported."""
        return {file: self._times.get(file) or changed_at(file) for file in files}

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Finds a module and records when its file was last modified.

        The search is delegated to the other finders, and returns None if they all fail. Stale
        bytecode is deleted. Perdure's own modules and installed packages aren't tracked.
        """
        for finder in sys.meta_path:
            spec = finder.find_spec(name, path, target) if finder is not self else None
            if spec is not None:
                if spec.has_location and spec.origin and name.partition(".")[0] != "perdure":
                    self._note(Path(spec.origin).resolve())
                return spec
        return None

    def _note(self, file: Path) -> None:
        if file in self._times or is_installed(file):
            return
        self._times[file] = time = changed_at(file)
        self._on_read({file: time})
        # Delete stale bytecode. Python would consider it up to date if two edits were less than a
        # second apart and didn't change the file's size.
        with suppress(OSError, NotImplementedError):
            compiled = Path(cache_from_source(str(file)))
            if compiled.stat().st_mtime_ns <= time:
                compiled.unlink()


def changed_at(file: Path) -> int:
    """Returns a file's mtime in nanoseconds, or 0 if the file is missing or inaccessible."""
    try:
        return file.stat().st_mtime_ns
    except OSError:
        return 0  # an editor is replacing the file


def is_installed(file: Path) -> bool:
    """Returns whether a file belongs to Python or to an installed package."""
    is_in_environment = "site-packages" in file.parts or not _prefixes().isdisjoint(file.parents)
    return is_in_environment or is_library_file(str(file))


@cache
def _prefixes() -> set[Path]:
    return {Path(sys.prefix).resolve(), Path(sys.base_prefix).resolve()}
