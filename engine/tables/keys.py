"""Order-preserving encoding of table keys.

Many keys consist of a *group*, which is a prefix shared by related rows, and a *suffix*. An
object's group encodes its service name and key. Both strings are escaped (0x00 becomes 0x00FF) and
terminated with 0x0000, so groups sort by service and then by key, and no group is a prefix of
another.

LMDB limits the length of keys, so a long group or suffix is truncated and followed by the SHA-256
of its full value. In a group, 0x0001 separates the two parts. Escaped strings never contain that
sequence, so an unhashed group can't be a prefix of a hashed one.
"""

import hashlib
import struct
from collections.abc import Callable
from functools import lru_cache

from perdure.core.ids import INVOCATION_ID_BYTES, InvocationId
from perdure.core.limits import LMDB_KEY_BYTES_MAX

GROUP_BYTES_MAX = 248
SUFFIX_BYTES_MAX = 248  # Tables with several kinds of suffix add a one-byte tag.
_HASH_BYTES = 32
_UUID_BYTES = 16
PARTITION_KEY_BYTES = INVOCATION_ID_BYTES - _UUID_BYTES
_TERMINATOR = b"\x00\x00"
_HASHED = b"\x00\x01"

_TIME_AND_KIND = struct.Struct(">QB")
_OBJECTS_CACHED = 1024

# An LMDB key consists of one byte for the table, the group and the suffix.
assert 1 + GROUP_BYTES_MAX + SUFFIX_BYTES_MAX + 1 <= LMDB_KEY_BYTES_MAX


@lru_cache(maxsize=_OBJECTS_CACHED)
def object_group(service: str, key: str) -> bytes:
    """Returns the key prefix (*group*) that identifies a virtual object or workflow."""
    encoded = _escape(service) + _escape(key)
    if len(encoded) < GROUP_BYTES_MAX:
        return encoded
    capacity = GROUP_BYTES_MAX - len(_HASHED) - _HASH_BYTES
    # Don't leave half of an escape sequence in front of the marker.
    head = encoded[:capacity].rstrip(b"\x00")
    marker = _HASHED.ljust(len(_HASHED) + capacity - len(head), b"\x01")
    return head + marker + hashlib.sha256(encoded).digest()


def split_object_group(group: bytes) -> tuple[str, str] | None:
    """Decodes a key prefix built by ``object_group`` into the service name and object key.

    Returns None if the prefix is malformed, or was shortened with a hash and so can't be decoded.
    """
    if is_hashed_group(group):
        return None
    service, end = _unescape(group, 0)
    if service is None:
        return None
    key, end = _unescape(group, end)
    if key is None or end != len(group):
        return None
    return service, key


def is_hashed_group(group: bytes) -> bool:
    """Returns whether ``object_group`` had to truncate the group and append a hash.

    Only hashed groups reach the maximum length.
    """
    return len(group) == GROUP_BYTES_MAX


def group_length(key: bytes) -> int:
    """Returns how many leading bytes of ``key`` identify the object (see ``object_group``)."""
    position = -1
    terminators = 0
    while terminators < 2:
        position = key.find(b"\x00", position + 1)
        follower = key[position + 1 : position + 2]
        if position < 0 or follower == _HASHED[1:]:
            return GROUP_BYTES_MAX
        position += 1
        terminators += follower == b"\x00"
    return position + 1


def service_prefix(service: str) -> bytes:
    """Returns the key prefix shared by all of a service's unscoped objects."""
    encoded = _escape(service)
    capacity = GROUP_BYTES_MAX - len(_HASHED) - _HASH_BYTES
    # If a group is cut right after the terminator, ``object_group`` strips the terminator.
    return encoded if len(encoded) + 2 <= capacity else encoded[:capacity].rstrip(b"\x00")


def service_of_group(key: bytes) -> str | None:
    """Returns the service name at the start of a key, or None if the name was truncated."""
    end, marker = key.find(_TERMINATOR), key.find(_HASHED)
    if end < 0 or 0 <= marker < end:
        return None
    return _unescape(key[: end + len(_TERMINATOR)], 0)[0]


def scoped_prefix(service: str) -> bytes:
    """Returns the key prefix shared by a service's scoped objects, across all scopes.

    See ``invocations.filed_service`` for how scoped service names are formed.
    """
    encoded = _escape(service)[: -len(_TERMINATOR)] + b"\x01"
    capacity = GROUP_BYTES_MAX - len(_HASHED) - _HASH_BYTES
    return encoded if len(encoded) <= capacity else encoded[:capacity].rstrip(b"\x00")


def key_range(service: str, prefix: str) -> tuple[bytes, bytes]:
    """Returns the ``(lower, upper)`` bounds for scanning a service's objects by key prefix.

    Long keys are stored truncated, so a long ``prefix`` is truncated too. The range may then
    include objects that don't match.
    """
    lower = _escape(service) + _escape(prefix)[: -len(_TERMINATOR)]
    capacity = GROUP_BYTES_MAX - len(_HASHED) - _HASH_BYTES
    lower = lower if len(lower) + 2 <= capacity else lower[:capacity].rstrip(b"\x00")
    return lower, after_prefix(lower)


def text_suffix(text: str) -> bytes:
    """Encodes the name of a promise or signal as a key suffix. Long names are hashed to fit."""
    return _hash_if_long(text.encode(), SUFFIX_BYTES_MAX)


def state_suffix(key: bytes) -> bytes:
    """Encodes the name of a state entry as a key suffix. Long names are hashed to fit."""
    return _hash_if_long(key, SUFFIX_BYTES_MAX)


def state_suffix_start(prefix: bytes) -> bytes:
    """Returns the part of a name's prefix that ``state_suffix`` never replaces with a hash."""
    return prefix[: SUFFIX_BYTES_MAX - _HASH_BYTES]


index_suffix: Callable[[int], bytes] = struct.Struct(">I").pack
"""Encodes a u32 index as a key suffix."""


def sequence_suffix(sequence: int) -> bytes:
    """Encodes a u64 sequence number as a key suffix."""
    return sequence.to_bytes(8)


def invocation_key(invocation_id: InvocationId | bytes) -> bytes:
    """Converts an invocation id to a table key by moving the UUID in front of the partition key.

    The UUIDs of new invocations start with a timestamp, so this keeps new rows together and a flush
    changes fewer pages (see DESIGN.md).
    """
    return invocation_id[PARTITION_KEY_BYTES:] + invocation_id[:PARTITION_KEY_BYTES]


def split_invocation_key(key: bytes) -> InvocationId:
    """Returns the invocation id that a table key begins with."""
    return InvocationId(key[_UUID_BYTES:INVOCATION_ID_BYTES] + key[:_UUID_BYTES])


def timer_key(fire_at_ms: int, kind: int, invocation_id: InvocationId, number: int) -> bytes:
    """Returns a timer's key, which sorts by firing time (u64 milliseconds).

    The kind (u8), invocation and number (u32) distinguish timers that fire at the same time.
    """
    head = _TIME_AND_KIND.pack(fire_at_ms, kind)
    return head + invocation_key(invocation_id) + number.to_bytes(4)


def split_timer_key(key: bytes) -> tuple[int, int, InvocationId, int]:
    """Splits a timer's key into ``(fire_at_ms, kind, invocation_id, number)``."""
    return (
        int.from_bytes(key[:8]),
        key[8],
        split_invocation_key(key[9:33]),
        int.from_bytes(key[33:37]),
    )


def outbox_key(target_partition: int, sequence: int) -> bytes:
    """Returns the key of an outbox message. Messages to a partition sort by sequence number."""
    return target_partition.to_bytes(4) + sequence.to_bytes(8)


def split_outbox_key(key: bytes) -> tuple[int, int]:
    """Splits an outbox key into the target partition and the sequence number."""
    return int.from_bytes(key[:4]), int.from_bytes(key[4:12])


def after_prefix(prefix: bytes) -> bytes:
    """Returns the smallest key that sorts after all keys with this prefix."""
    head = prefix.rstrip(b"\xff")
    if not head:
        return b"\xff" * (LMDB_KEY_BYTES_MAX + 1)
    return head[:-1] + bytes((head[-1] + 1,))


def _escape(text: str) -> bytes:
    return text.encode().replace(b"\x00", b"\x00\xff") + _TERMINATOR


def _unescape(buffer: bytes, start: int) -> tuple[str | None, int]:
    position = start
    while True:
        position = buffer.find(b"\x00", position)
        if position < 0 or position + 1 >= len(buffer):
            return None, 0
        if buffer[position + 1] == 0:
            break
        position += 2
    try:
        text = buffer[start:position].replace(b"\x00\xff", b"\x00").decode()
    except UnicodeDecodeError:
        return None, 0
    return text, position + 2


def _hash_if_long(encoded: bytes, capacity: int) -> bytes:
    if len(encoded) < capacity:
        return encoded
    return encoded[: capacity - _HASH_BYTES] + hashlib.sha256(encoded).digest()
