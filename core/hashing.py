"""Stable hash functions, whose results must match across clients, SDKs and replicas.

- Partition keys use XXH3-64. Strings are encoded as UTF-8 followed by 0xFF, and integers as eight
  little-endian bytes.
- Derived invocation uuids are the first 16 bytes of a SHA-256 digest, or a timestamp followed by
  the first 10 bytes.
- Random seeds that are derived from an id alone use SipHash-1-3 with an all-zero key.

tests/core/test_ids.py contains test vectors.
"""

import _imp
import hashlib
import re
import struct
from collections.abc import Callable
from functools import lru_cache

import msgspec
import xxhash

from perdure.core.ids import InvocationId, make_invocation_id

_U64 = 0xFFFF_FFFF_FFFF_FFFF
_SEPARATOR = ","
_TIMED_KEY = re.compile("perdure-auto-t([0-9a-f]{11})[0-9a-f]{20}")  # proto/automatic_keys.py
SERVICE_BUCKETS = 512
_SERVICE_DOMAIN = "unscoped/service"
_TWO_U64 = struct.Struct(">QQ")
_SEED_PREFIX = (24).to_bytes(8, "little")


def hash_parts(*parts: str | int) -> int:
    """Hashes a sequence of strings and unsigned 64-bit integers into a 64-bit partition key."""
    stream = b"".join(
        part.encode() + b"\xff" if isinstance(part, str) else part.to_bytes(8, "little")
        for part in parts
    )
    return xxhash.xxh3_64_intdigest(stream)


def key_partition_key(key: str) -> int:
    """Returns the partition key for an object key, a workflow key or a scope.

    The service name isn't included, so objects with the same key share a partition.
    """
    return xxhash.xxh3_64_intdigest(key.encode() + b"\xff")


def idempotent_service_partition_key(service: str, idempotency_key: str) -> int:
    """Returns the partition key for an idempotent call to a plain (unkeyed) service.

    The idempotency key selects one of the service's buckets, so duplicates of a call always reach
    the same partition.
    """
    bucket = key_partition_key(idempotency_key) % SERVICE_BUCKETS  # Reduce first, to hit the cache.
    return service_bucket_partition_key(service, bucket)


@lru_cache(maxsize=8 * SERVICE_BUCKETS)
def service_bucket_partition_key(service: str, bucket: int) -> int:
    """Returns the partition key for a call to a plain (unkeyed) service.

    Such a service has no object key to hash, so its calls are spread over 512 fixed partition keys,
    called buckets. ``bucket`` selects one of them, modulo 512.
    """
    return hash_parts(service, _SERVICE_DOMAIN, bucket % SERVICE_BUCKETS)


def workflow_uuid(service: str, key: str, scope: str | None = None) -> int:
    """Returns the u128 uuid of a workflow run.

    It depends on the scope, service and key, but not on the handler's name.
    """
    return _sha_uuid("wf", *_parts(scope), service, key)


def idempotent_uuid(
    service: str,
    key: str | None,
    handler: str,
    idempotency_key: str,
    scope: str | None = None,
    *,
    uses_time: bool = True,
) -> int:
    """Returns the u128 uuid of a call with an idempotency key.

    ``key`` is the object or workflow key, or None for a plain service. If a client has generated
    the idempotency key with a timestamp in it, the uuid begins with that timestamp, so that the
    rows of new invocations are stored together. Pass ``uses_time=False`` to get the uuid that
    releases before 0.7.0 would derive.
    """
    uuid = _sha_uuid("ik", *_parts(scope), service, *_parts(key), handler, idempotency_key)
    timed = _TIMED_KEY.fullmatch(idempotency_key) if uses_time else None
    return uuid if timed is None else int(timed[1], 16) << 80 | uuid >> 48


def workflow_invocation_id(service: str, key: str, scope: str | None = None) -> InvocationId:
    """Returns the invocation id of a workflow run, which depends on scope, service and key."""
    partition_key = key_partition_key(key if scope is None else scope)
    return make_invocation_id(partition_key, workflow_uuid(service, key, scope))


def workflow_use_uuid(caller: bytes, lsn: int, number: int, *names: str) -> int:
    """Returns the u128 uuid of a reusable workflow that is started by a handler.

    ``caller`` and ``lsn`` identify the calling invocation, and ``names`` identify the workflow.
    ``number`` distinguishes the calls of a handler that starts the same workflow several times.
    """
    return _sha_uuid("use", caller.hex(), str(lsn), str(number), *names)


def idempotent_invocation_id(
    service: str,
    key: str | None,
    handler: str,
    idempotency_key: str,
    scope: str | None = None,
    *,
    uses_time: bool = True,
) -> InvocationId:
    """Returns the invocation id of a call with an idempotency key. See ``idempotent_uuid``."""
    if scope is not None:
        partition_key = key_partition_key(scope)
    elif key is not None:
        partition_key = key_partition_key(key)
    else:
        partition_key = idempotent_service_partition_key(service, idempotency_key)
    uuid = idempotent_uuid(service, key, handler, idempotency_key, scope, uses_time=uses_time)
    return make_invocation_id(partition_key, uuid)


def run_uuid(schedule: str, created_lsn: int, planned_ms: int) -> int:
    """Derives the u128 uuid of the invocation that a schedule starts at ``planned_ms``.

    Like a ULID, the uuid begins with that timestamp.
    """
    parts = (schedule, str(created_lsn), str(planned_ms))
    return planned_ms << 80 | _sha_uuid("schedule", *parts) >> 48


def source_record_uuid(created_at_ms: int, *parts: str) -> int:
    """Derives the u128 uuid of the invocation that handles a Kafka record or an outbox row.

    ``parts`` must identify the record. Like a ULID, the uuid begins with a timestamp.
    """
    return (created_at_ms & 0xFFFF_FFFF_FFFF) << 80 | _sha_uuid("source", *parts) >> 48


def digest_of(*parts: object) -> bytes:
    """Returns the SHA-256 of numbers, strings, bytes and sequences of them."""
    return hashlib.sha256(msgspec.msgpack.encode(parts)).digest()


def random_seed(invocation_id: bytes) -> int:
    """Returns the u64 seed from which SDKs derive an invocation's deterministic randomness."""
    return _fast_siphash13(_SEED_PREFIX + invocation_id)


def random_seed_of_run(invocation_id: bytes, created_at_ms: int) -> int:
    """Returns a random seed that depends on both the invocation id and the creation time.

    An id that is derived from a key can be reused after the retention period. Without the time, the
    second invocation would repeat the first one's random numbers and UUIDs.
    """
    high, low = _TWO_U64.unpack_from(invocation_id, 8)
    time = created_at_ms & _U64
    mixed: int = high ^ (low << 21 & _U64 | low >> 43) ^ (time << 43 & _U64 | time >> 21)
    mixed = (mixed ^ mixed >> 30) * 0xBF58476D1CE4E5B9 & _U64
    mixed = (mixed ^ mixed >> 27) * 0x94D049BB133111EB & _U64
    return mixed ^ mixed >> 31


def siphash13(message: bytes) -> int:
    """Computes SipHash-1-3 with an all-zero key (Aumasson and Bernstein, 2012)."""
    v0, v1, v2, v3 = (
        0x736F6D6570736575,
        0x646F72616E646F6D,
        0x6C7967656E657261,
        0x7465646279746573,
    )
    whole = len(message) & ~7
    words = list(struct.unpack_from(f"<{whole // 8}Q", message))
    words.append(int.from_bytes(message[whole:], "little") | (len(message) & 0xFF) << 56)
    for word in words:
        v0, v1, v2, v3 = _sip_round(v0, v1, v2, v3 ^ word)
        v0 ^= word
    v2 ^= 0xFF
    for _ in range(3):
        v0, v1, v2, v3 = _sip_round(v0, v1, v2, v3)
    return v0 ^ v1 ^ v2 ^ v3


def _sip_round(v0: int, v1: int, v2: int, v3: int) -> tuple[int, int, int, int]:
    v0 = (v0 + v1) & _U64
    v1 = ((v1 << 13) & _U64 | v1 >> 51) ^ v0
    v0 = (v0 << 32) & _U64 | v0 >> 32
    v2 = (v2 + v3) & _U64
    v3 = ((v3 << 16) & _U64 | v3 >> 48) ^ v2
    v0 = (v0 + v3) & _U64
    v3 = ((v3 << 21) & _U64 | v3 >> 43) ^ v0
    v2 = (v2 + v1) & _U64
    v1 = ((v1 << 17) & _U64 | v1 >> 47) ^ v2
    v2 = (v2 << 32) & _U64 | v2 >> 32
    return v0, v1, v2, v3


def _parts(part: str | None) -> tuple[str, ...]:
    return () if part is None else (part,)


def _sha_uuid(*parts: str) -> int:
    digest = hashlib.sha256(_SEPARATOR.join(parts).encode()).digest()
    return int.from_bytes(digest[:16])


def _native_siphash13(message: bytes) -> int:
    """Computes ``siphash13`` with the function that CPython uses to hash source files.

    The hash may be needed at the start of every attempt, and the native function is far faster.
    """
    return int.from_bytes(_imp.source_hash(0, message), "little")


def _choose_siphash13() -> Callable[[bytes], int]:
    """Returns CPython's built-in SipHash if it passes a self-test, or else the pure Python one."""
    samples = (b"", b"perdure", bytes(range(32)))
    try:
        is_same = all(_native_siphash13(each) == siphash13(each) for each in samples)
    except (AttributeError, TypeError, ValueError):
        is_same = False  # the function is internal to CPython and may change
    return _native_siphash13 if is_same else siphash13


_fast_siphash13 = _choose_siphash13()
