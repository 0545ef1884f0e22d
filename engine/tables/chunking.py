"""Content-defined chunking, which splits a value into a Merkle tree for deduplication.

Each chunk boundary is determined by the preceding bytes rather than by an offset. An insertion or
deletion therefore changes only nearby chunks. Leaf chunks hold the value's bytes, and inner chunks
hold the SHA-256 digests of their children.

All replicas must split a value in the same way, so the algorithm uses only integer arithmetic and
SHA-256. Changing the algorithm or its constants requires a new apply version.
"""

import re
from collections.abc import Callable, Iterator
from hashlib import sha256

DIGEST_BYTES = 32

# A leaf averages 3 KiB, so most leaves fit in one LMDB page.
_LEAF_BYTES_MIN = 2048
_LEAF_BYTES_MAX = 16_384
# Multiplying a block by this 32-byte number computes a rolling hash at native speed: each byte of
# the product depends on the 32 bytes that precede it in the block.
_WINDOW_BYTES = 32
_MULTIPLIER = 0x9E3779B97F4A7C15F39CC0605CEDC8341082276BF3A27251F86C6A11D0C18E95
_BLOCK_BYTES = 512
# Matches one in 1,024 positions of the product.
_find_boundary = re.compile(rb"\xa7[\x40-\x7f]").search

# An inner chunk ends after a digest whose first byte is below this value (one in sixteen).
_LAST_CHILD_BELOW = 16
_CHILDREN_MIN = 4
_CHILDREN_MAX = 60


def split_value(value: bytes) -> tuple[bytes, dict[bytes, bytes]]:
    """Splits a non-empty value into a tree of chunks.

    Returns ``(root id, {id: chunk})``. The first byte of an id is the chunk's height, which is 0
    for a leaf. The rest is the chunk's digest.
    """
    chunks: dict[bytes, bytes] = {}
    level, height = _leaves(value), 0
    while True:
        prefix, digests = bytes([height]), []
        for chunk in level:
            digest = sha256(chunk).digest()
            chunks[prefix + digest] = chunk
            digests.append(digest)
        if len(digests) == 1:
            return prefix + digests[0], chunks
        level, height = _parents(digests), height + 1


def join_value(root: bytes, read_chunk: Callable[[bytes], bytes]) -> bytes:
    """Reassembles a value, given the id of its root chunk and a function to read chunks by id."""
    ids = [root]
    while not is_leaf(ids[0]):
        ids = [child for id in ids for child in children_of(id, read_chunk(id))]
    return b"".join(map(read_chunk, ids))


def is_leaf(id: bytes) -> bool:
    return id[0] == 0


def children_of(id: bytes, chunk: bytes) -> list[bytes]:
    """Returns an inner chunk's child ids, in order."""
    prefix = bytes([id[0] - 1])
    return [prefix + chunk[at : at + DIGEST_BYTES] for at in range(0, len(chunk), DIGEST_BYTES)]


def _leaves(value: bytes) -> Iterator[bytes]:
    start = 0
    while start < len(value):
        end = _leaf_end(value, start)
        yield value[start:end]
        start = end


def _leaf_end(value: bytes, start: int) -> int:
    """Returns the end offset of the leaf chunk that begins at ``start``.

    This is the first content-defined boundary after the minimum leaf size. If there is none, the
    leaf ends at its maximum size or at the end of the value.
    """
    limit = min(start + _LEAF_BYTES_MAX, len(value))
    for at in range(start + _LEAF_BYTES_MIN, limit, _BLOCK_BYTES):
        block = value[at - _WINDOW_BYTES : at + _BLOCK_BYTES + 1]
        product = int.from_bytes(block, "little") * _MULTIPLIER
        hashes = product.to_bytes(len(block) + _WINDOW_BYTES, "little")
        if boundary := _find_boundary(hashes, _WINDOW_BYTES, len(block)):
            return at + boundary.start() - _WINDOW_BYTES
    return limit


def _parents(digests: list[bytes]) -> Iterator[bytes]:
    start = 0
    for end, digest in enumerate(digests, 1):
        count = end - start
        is_boundary = count >= _CHILDREN_MIN and digest[0] < _LAST_CHILD_BELOW
        if is_boundary or count == _CHILDREN_MAX or end == len(digests):
            yield b"".join(digests[start:end])
            start = end
