"""Searches files for text that a test has planted."""

import zlib
from contextlib import suppress
from pathlib import Path


def files_with(text: str, *folders: Path) -> list[str]:
    """Returns the files that contain a text, also in compressed snapshots."""
    found = []
    for path in sorted(path for folder in folders for path in folder.rglob("*")):
        with suppress(FileNotFoundError):  # the node is running
            if path.is_file():
                content = path.read_bytes()
                with suppress(zlib.error):
                    content = zlib.decompress(content)
                if text.encode() in content:
                    found.append(str(path))
    return found
