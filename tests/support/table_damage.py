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


def damage_value(file: Path, excerpt: bytes) -> None:
    """Flips a bit in every copy of a part of a value, which must be stored uncompressed."""
    content = file.read_bytes()
    assert excerpt in content
    file.write_bytes(content.replace(excerpt, bytes([excerpt[0] ^ 4]) + excerpt[1:]))
