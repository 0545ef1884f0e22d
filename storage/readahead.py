"""Turns off the kernel's readahead for a large table file, except while a reader needs it.

By default, a page fault reads the 128 KiB or more around the page. That suits scans and large
values, but a small lookup needs one page, and the others would push useful pages out of the cache.
"""

import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from perdure.storage.madvise import Mapping


class Readahead:
    """Controls readahead for one store's memory map. Any thread may use it.

    Readahead is off while a map is attached and no reader holds it on. The setting belongs to the
    map, so it applies to all threads. Holds outlast the map, and carry over to the next one.
    """

    def __init__(self) -> None:
        # The garbage collector may close an abandoned scan on a thread that has this lock.
        self._lock = threading.RLock()
        self._hold_count = 0
        self._mappings: list[Mapping] = []
        self.is_attached = False
        self.scan_ends: dict[int, tuple[bytes, int]] = {}
        """For each table, the entry at which its last scan ended, and that scan's step count."""

    @property
    def may_be_off(self) -> bool:
        """Whether readers have to ask for readahead. This is only ever true on Linux."""
        return bool(self._mappings)

    def attach(self, path: Path) -> None:
        """Takes control of the file's map, which must stay in place until ``detach`` returns."""
        from perdure.storage.madvise import find_mappings

        with self._lock:
            self._mappings, self.is_attached = find_mappings(path), True
            self._advise()

    def detach(self) -> None:
        """Turns readahead back on and forgets the map, which may then be closed or moved."""
        with self._lock:
            mappings, self._mappings, self.is_attached = self._mappings, [], False
            for mapping in mappings:
                mapping.set_readahead(is_enabled=True)

    @contextmanager
    def borrow_map(self) -> "Iterator[Mapping | None]":
        """Yields the attached map, if any, and keeps ``detach`` waiting in the meantime."""
        with self._lock:
            yield self._mappings[0] if self._mappings else None

    def hold(self) -> None:
        """Keeps readahead on until a matching call to ``release``."""
        with self._lock:
            self._hold_count += 1
            if self._hold_count == 1:
                self._advise()

    def release(self) -> None:
        with self._lock:
            self._hold_count -= 1
            if self._hold_count == 0:
                self._advise()

    def _advise(self) -> None:
        for mapping in self._mappings:
            mapping.set_readahead(is_enabled=self._hold_count > 0)
