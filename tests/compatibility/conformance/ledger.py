"""Append-only file in which services record what they execute, and which tests read.

A journal shows what the server has recorded. The ledger shows what was executed: a step that ran
twice has two entries, even if the journal has one. Handlers also use it to pass ids to the test.
"""

import os
from pathlib import Path

SEPARATOR = "\t"


class Ledger:
    """Lines of a key and a text. Each line is a single append, so concurrent writers don't mix."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._path.touch()

    def add(self, key: str, text: str = "") -> int:
        """Appends an entry and returns the number of entries that ``key`` then has."""
        line = f"{key}{SEPARATOR}{text}\n".encode()
        descriptor = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        try:
            os.write(descriptor, line)
        finally:
            os.close(descriptor)
        return self.count(key)

    def entries(self, key: str) -> list[str]:
        """Returns the texts of ``key``, oldest first."""
        found: list[str] = []
        for line in self._path.read_text().splitlines():
            name, _, text = line.partition(SEPARATOR)
            if name == key:
                found.append(text)
        return found

    def keys(self, prefix: str) -> list[str]:
        """Returns the key of each entry whose key begins with ``prefix``, with repetitions."""
        names = (line.partition(SEPARATOR)[0] for line in self._path.read_text().splitlines())
        return [name for name in names if name.startswith(prefix)]

    def count(self, key: str) -> int:
        return len(self.entries(key))
