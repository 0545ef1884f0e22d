"""Corrupts the pages of an LMDB file."""

import mmap
import struct
from pathlib import Path

_FLAGS_OFFSET = 10
_BRANCH = 1
_END_OF_FIRST_KEY = 18


def damage_branch_pages(file: Path) -> None:
    """Leaves one key in each branch page. LMDB asserts that there are two, and aborts."""
    content = bytearray(file.read_bytes())
    offsets = range(2 * mmap.PAGESIZE + _FLAGS_OFFSET, len(content), mmap.PAGESIZE)
    branches = [at for at in offsets if struct.unpack_from("=H", content, at) == (_BRANCH,)]
    assert branches
    for at in branches:
        struct.pack_into("=H", content, at + 2, _END_OF_FIRST_KEY)
    file.write_bytes(content)


def damage_header(file: Path) -> None:
    """Erases the meta pages, so that LMDB refuses to open the file."""
    with file.open("r+b") as opened:
        opened.write(bytes(2 * mmap.PAGESIZE))


def damage_large_values(file: Path) -> None:
    """Flips a bit in each page that is nearly full of data. The file still opens."""
    content = bytearray(file.read_bytes())
    size = mmap.PAGESIZE
    pages = range(2 * size, len(content), size)
    full = [at for at in pages if content.count(0, at, at + size) < size // 10]
    assert full
    for at in full:
        content[at + size * 3 // 4] ^= 4
    file.write_bytes(content)
