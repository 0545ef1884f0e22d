"""Power loss on a real data directory. LMDB's commits and renames count as durable."""

import random
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

from perdure.storage.disk import OsFile

_SECTOR = 512
_write = OsFile.write


class Power:
    """Tracks the unsynced writes in a folder. ``before_sync`` runs while they are still at risk."""

    def __init__(self, folder: Path, dice: random.Random) -> None:
        self.before_sync: Callable[[], None] = lambda: None
        self._folder = folder
        self._dice = dice
        # The previous content of each unsynced sector, by file and offset.
        self._unsynced: dict[Path, dict[int, bytes]] = {}

    @contextmanager
    def watching(self) -> Iterator[None]:
        with patch.multiple(
            OsFile, write=lambda *each: self._write(*each), sync_data=lambda file: self._sync(file)
        ):
            yield

    def copy_disk(self, target: Path) -> Path:
        """Copies the folder as a power loss or a volume snapshot would leave it."""
        shutil.copytree(self._folder, target)
        for path, sectors in self._unsynced.items():
            if path.is_relative_to(self._folder) and path.exists():
                with (target / path.relative_to(self._folder)).open("r+b") as file:
                    for offset, content in sectors.items():
                        if self._dice.random() < 0.6:
                            file.seek(offset)
                            file.write(content.ljust(_SECTOR, b"\0"))
        return target

    def _write(self, file: OsFile, parts: Sequence[bytes], offset: int) -> None:
        sectors, size = self._unsynced.setdefault(file._path, {}), file.size()
        for start in range(offset - offset % _SECTOR, offset + sum(map(len, parts)), _SECTOR):
            sectors.setdefault(start, file.read(_SECTOR, start) if start < size else b"")
        _write(file, parts, offset)

    def _sync(self, file: OsFile) -> None:
        self.before_sync()
        self._unsynced.pop(file._path, None)
