"""Bloom filters that tell whether a sorted run may hold a key.

A filter is an array of 32-bit words, one per key, in the machine's byte order like LMDB's own
pages. A key sets up to four bits of a single word, so testing it takes one comparison. About one in
500 absent keys passes. Filters are stored, so the hash must never change.
"""

from array import array
from collections.abc import Sequence

from xxhash import xxh3_64_intdigest


def build_filter(keys: Sequence[bytes]) -> bytes:
    count = max(len(keys), 1)
    words = array("I", [0]) * count
    for position, mask in map(hash_key, keys):
        words[position % count] |= mask
    return words.tobytes()


def read_filter(stored: bytes) -> Sequence[int]:
    return memoryview(stored).cast("I")


def hash_key(key: bytes) -> tuple[int, int]:
    """Returns the position of a key's word, modulo a filter's length, and its bits in that word."""
    bits = xxh3_64_intdigest(key)
    mask = 1 << (bits & 31) | 1 << (bits >> 5 & 31) | 1 << (bits >> 10 & 31)
    return bits >> 32, mask | 1 << (bits >> 15 & 31)
