"""Asks the kernel to start reading the pages that a lookup is about to need.

LMDB can only search by touching pages, and a page fault stops the event loop. This module follows
the file's branch pages itself, and stops at the first page that isn't in the page cache.

It only gives advice, so a damaged file can cost time, but never changes a result. That is also why
nodes are parsed with slices, which accept any content: reporting damage is the lookup's job.
"""

import struct
from bisect import bisect_right
from typing import TYPE_CHECKING

from perdure.storage.readahead import Readahead

if TYPE_CHECKING:
    from perdure.storage.madvise import Mapping

# After this many keys in a row whose pages were cached, only one key in this many is followed.
HITS_MAX = 64

# A meta page has LMDB's magic number and format, the page size, the main tree's depth and root,
# the file's last page and the transaction's ID.
_META = struct.Struct("<16xII16xI50xH32xQQQ")
_MAGIC_AND_FORMAT = (0xBEEFC0DE, 1)
_PAGE_SIZES = (4096, 8192, 16384, 32768)
# A branch page is an array of 16-bit words. One has the end of the nodes' offsets, which follow.
_OFFSETS_END_WORD, _FIRST_OFFSET_WORD = 6, 8
# A node has a child's page number, the size of its key, and the key.
_KEY_SIZE_AT, _KEY_AT = 6, 8


class Prefetcher:
    """Prefetches one store's pages while its readahead may be off. Use it from one thread."""

    def __init__(self, readahead: Readahead) -> None:
        self._readahead = readahead
        self._hit_count = 0

    def prefetch(self, key: bytes) -> None:
        self._hit_count += 1
        if self._hit_count > HITS_MAX and self._hit_count % HITS_MAX:
            return
        with self._readahead.borrow_map() as mapping:
            if mapping is not None and not _request_path(mapping, key):
                self._hit_count = 0


def _request_path(mapping: "Mapping", key: bytes) -> bool:
    """Requests the pages from the root to a key's leaves. Returns whether all were cached."""
    if not mapping.request(0, _META.size):
        return False
    first = _META.unpack(mapping.read(0, _META.size))
    page_bytes = first[2]
    if first[:2] != _MAGIC_AND_FORMAT or page_bytes not in _PAGE_SIZES:
        return True
    if not mapping.request(page_bytes, _META.size):
        return False
    second = _META.unpack(mapping.read(page_bytes, _META.size))
    *_, depth, root, last_page, _ = max(first, second, key=lambda meta: meta[-1])
    numbers = [root]
    for branches_left in reversed(range(depth)):
        if not numbers or max(numbers) > last_page:
            break
        are_cached = [mapping.request(number * page_bytes, page_bytes) for number in numbers]
        if not (branches_left and are_cached[0]):
            return all(are_cached)
        children = _find_children(mapping.read(numbers[0] * page_bytes, page_bytes), key)
        numbers = children if branches_left == 1 else children[:1]
    return True


def _find_children(page: bytes, key: bytes) -> list[int]:
    """Returns the page numbers of a branch's child for a key, and of the next if it may be needed.

    A block has the key of its last row, so a search for a key after a leaf's last block ends in the
    next leaf. That applies to up to half of all keys, but rarely to the first third of a leaf's.
    """

    def key_at(offset: int) -> bytes:
        size = int.from_bytes(page[offset + _KEY_SIZE_AT : offset + _KEY_AT], "little")
        return page[offset + _KEY_AT : offset + _KEY_AT + size]

    words = memoryview(page).cast("H")
    offsets = words[_FIRST_OFFSET_WORD : words[_OFFSETS_END_WORD] // 2]
    index = bisect_right(offsets, key, 1, key=key_at) - 1  # The first child has no key.
    nodes = offsets[index:][:2]
    if index and len(nodes) == 2 and _is_in_first_third(key, *map(key_at, nodes)):
        nodes = nodes[:1]
    return [int.from_bytes(page[offset : offset + _KEY_SIZE_AT], "little") for offset in nodes]


def _is_in_first_third(key: bytes, lower: bytes, upper: bytes) -> bool:
    size = len(key)
    at, start, end = (
        int.from_bytes(each[:size].ljust(size, b"\0")) for each in (key, lower, upper)
    )
    return 3 * (at - start) < end - start
