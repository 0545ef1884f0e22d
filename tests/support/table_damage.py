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
