"""Converts identifiers between their binary and text forms.

Tables and network messages use the binary form. The text form, for users and URLs, is
``<prefix>_1<payload>``. To compute the payload, the id's big-endian bytes are interpreted as a
little-endian number, which is written in fixed-width base 62 (0-9, a-z, A-Z). Awakeable ids use
unpadded base64url instead. See tests/core/test_ids.py for examples.
"""

import base64
import binascii
import hashlib
from functools import lru_cache
from typing import NewType

InvocationId = NewType("InvocationId", bytes)
"""An invocation's binary id: a u64 partition key followed by a u128 uuid, both big-endian.

SDKs rely on this 24-byte layout.
"""

PartitionId = NewType("PartitionId", int)
"""A zero-based partition number."""

INVOCATION_ID_BYTES = 24
_ALPHABET = "0123456789abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ"
_DIGITS = {letter: value for value, letter in enumerate(_ALPHABET)}
# Encoding two digits at a time halves the number of divisions on this hot path.
_PAIRS = [high + low for high in _ALPHABET for low in _ALPHABET]
_PAIR = 62**2
_FOUR = 62**4  # Remainders below this are small enough to divide quickly.
_TEN = 62**10
_WIDTH_U64 = 11
_WIDTH_U128 = 22
_VERSION = "1"
_RESOURCES = frozenset({"inv", "dp", "sub", "snap", "mut", "sign", "prom", "vq"})


class IdError(ValueError):
    """Raised for an invalid identifier. The message is shown to users."""


def make_invocation_id(partition_key: int, uuid: int) -> InvocationId:
    """Combines a u64 partition key and a u128 uuid into an invocation id."""
    return InvocationId(partition_key.to_bytes(8) + uuid.to_bytes(16))


def partition_key_of(invocation_id: InvocationId) -> int:
    """Returns the u64 that decides which partition holds the invocation."""
    return int.from_bytes(invocation_id[:8])


def partition_of(partition_key: int, partition_count: int) -> PartitionId:
    """Returns the partition that owns a partition key.

    The u64 key space is divided into ``partition_count`` equal, contiguous ranges.
    """
    return PartitionId(partition_key * partition_count >> 64)


def first_partition_key(partition: int, partition_count: int) -> int:
    """Returns the lowest partition key in the range that the given partition owns."""
    return -(-(partition << 64) // partition_count)


@lru_cache(maxsize=1024)
def format_invocation_id(invocation_id: InvocationId) -> str:
    """Formats an invocation id as ``inv_1…`` (38 characters).

    Results are cached, because an id is usually formatted several times in quick succession.
    """
    return f"inv_{_VERSION}{_format_key(invocation_id[:8])}{_b62(invocation_id[8:])}"


def parse_invocation_id(text: str) -> InvocationId:
    """Parses an ``inv_1…`` string.

    Raises:
        IdError: The text is not an invocation id.
    """
    payload = _payload(text, "inv", _WIDTH_U64 + _WIDTH_U128)
    return InvocationId(_unb62(payload[:_WIDTH_U64], 8) + _unb62(payload[_WIDTH_U64:], 16))


def format_deployment_id(ulid: int) -> str:
    """Formats a deployment id as ``dp_1…`` (26 characters)."""
    return f"dp_{_VERSION}{_b62(ulid.to_bytes(16))}"


def parse_deployment_id(text: str) -> int:
    """Parses a ``dp_1…`` string into a u128.

    Raises:
        IdError: The text is not a deployment id.
    """
    return int.from_bytes(_unb62(_payload(text, "dp", _WIDTH_U128), 16))


def format_subscription_id(ulid: int) -> str:
    """Formats a subscription id as ``sub_1…`` (27 characters)."""
    return f"sub_{_VERSION}{_b62(ulid.to_bytes(16))}"


def parse_subscription_id(text: str) -> int:
    """Parses a ``sub_1…`` string into a u128.

    Raises:
        IdError: The text is not a subscription id.
    """
    return int.from_bytes(_unb62(_payload(text, "sub", _WIDTH_U128), 16))


def format_awakeable_id(invocation_id: InvocationId, signal_index: int) -> str:
    """Formats an invocation id and a u32 signal index as ``sign_1…``, as SDKs do."""
    raw = invocation_id + signal_index.to_bytes(4)
    return f"sign_{_VERSION}{base64.urlsafe_b64encode(raw).decode().rstrip('=')}"


def parse_awakeable_id(text: str) -> tuple[InvocationId, int] | None:
    """Parses an awakeable id into its invocation id and signal index.

    Returns None for ``prom_1…`` ids. They predate protocol version 4, so no invocation on this
    server can be waiting for one.

    Raises:
        IdError: The text is not an awakeable id.
    """
    prefix = text.partition("_")[0]
    payload = _payload(text, "prom" if prefix == "prom" else "sign", None).rstrip("=")
    try:
        raw = base64.b64decode(payload + "=" * (-len(payload) % 4), altchars=b"-_", validate=True)
    except (binascii.Error, ValueError) as error:
        raise IdError("bad base64") from error
    if len(raw) != INVOCATION_ID_BYTES + 4:
        raise IdError("bad length")
    if prefix == "prom":
        return None
    return InvocationId(raw[:INVOCATION_ID_BYTES]), int.from_bytes(raw[INVOCATION_ID_BYTES:])


def format_queue_id(partition_key: int, name: bytes) -> str:
    """Derives a queue's id from a hash of ``name``, formatted as ``vq_1…`` (37 characters)."""
    return f"vq_{_hashed(partition_key, name)}"


def format_edit_id(partition_key: int, name: bytes) -> str:
    """Derives the id of a pending state change from a hash of ``name``.

    The id is formatted as ``mut_1…`` (38 characters).
    """
    return f"mut_{_hashed(partition_key, name)}"


def _hashed(partition_key: int, name: bytes) -> str:
    digest = hashlib.sha256(name).digest()[:16]
    return f"{_VERSION}{_b62(partition_key.to_bytes(8))}{_b62(digest)}"


def _payload(text: str, resource: str, width: int | None) -> str:
    prefix, underscore, rest = text.partition("_")
    if not underscore:
        raise IdError("bad format")
    if prefix not in _RESOURCES:
        raise IdError(f"unrecognized resource type: {prefix}")
    if prefix != resource:
        raise IdError("id doesn't match the expected type")
    if not rest.startswith(_VERSION):
        raise IdError("unrecognized codec version" if rest else "bad length")
    if width is not None and len(rest) != 1 + width:
        raise IdError("bad length")
    return rest[1:]


@lru_cache(maxsize=1024)
def _format_key(partition_key: bytes) -> str:
    """Encodes a partition key in base 62.

    Results are cached, because calls to a plain service usually share just 512 partition keys.
    """
    return _b62(partition_key)


def _b62(big_endian: bytes) -> str:
    """Encodes 8 or 16 bytes as 11 or 22 base-62 digits.

    The loops are unrolled, because building a list would take most of the time.
    """
    pairs, number = _PAIRS, int.from_bytes(big_endian, "little")
    if len(big_endian) == 8:
        number, f = divmod(number, _FOUR)
        number, d = divmod(number, _FOUR)
        return (
            f"{pairs[number // _PAIR][1]}{pairs[number % _PAIR]}"
            f"{pairs[d // _PAIR]}{pairs[d % _PAIR]}{pairs[f // _PAIR]}{pairs[f % _PAIR]}"
        )
    number, low = divmod(number, _TEN)
    a, high = divmod(number, _TEN)
    high, d = divmod(high, _FOUR)
    b, c = divmod(high, _FOUR)
    low, g = divmod(low, _FOUR)
    e, f = divmod(low, _FOUR)
    return (
        f"{pairs[a]}{pairs[b]}{pairs[c // _PAIR]}{pairs[c % _PAIR]}"
        f"{pairs[d // _PAIR]}{pairs[d % _PAIR]}{pairs[e]}"
        f"{pairs[f // _PAIR]}{pairs[f % _PAIR]}{pairs[g // _PAIR]}{pairs[g % _PAIR]}"
    )


def _unb62(text: str, width: int) -> bytes:
    number = 0
    try:
        for letter in text:
            number = number * 62 + _DIGITS[letter]
        return number.to_bytes(width, "little")
    except (KeyError, OverflowError) as error:
        raise IdError("base62 decode error") from error
