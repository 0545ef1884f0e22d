"""Tests the idempotency keys that clients generate."""

import random

import pytest

from perdure.core.hashing import SERVICE_BUCKETS, hash_parts, idempotent_uuid
from perdure.proto.automatic_keys import (
    CONFIRMATION_MS,
    TIMED_HEADER,
    KeyMaker,
    bucket_of,
    decode_buckets,
    encode_buckets,
    is_automatic,
    make_key,
)

NOW_MS = 1_800_000_000_000


def has_time(key: str) -> bool:
    return idempotent_uuid("S", None, "h", key) != idempotent_uuid(
        "S", None, "h", key, uses_time=False
    )


@pytest.mark.parametrize("time_ms", [None, NOW_MS, -1, 16**11])
def test_client_and_server_compute_the_same_bucket(time_ms: int | None) -> None:
    dice = random.Random(1)
    for _ in range(1_000):
        key = make_key(dice.getrandbits, 0, time_ms)
        assert bucket_of(key) == hash_parts(key) % SERVICE_BUCKETS


def test_keys_are_distinct_and_fall_into_the_advised_buckets() -> None:
    dice, wanted = random.Random(2), {*range(0, SERVICE_BUCKETS, 7), SERVICE_BUCKETS - 1}
    buckets = decode_buckets(encode_buckets(wanted))
    keys = {make_key(dice.getrandbits, buckets) for _ in range(1_000)}
    assert len(keys) == 1_000
    assert all(map(is_automatic, keys))
    assert {hash_parts(key) % SERVICE_BUCKETS for key in keys} == wanted


@pytest.mark.parametrize("value", [b"", b"0", b"near", b"\xff", b"-1", b"1" + b"0" * 5_000])
def test_any_header_value_gives_a_key(value: bytes) -> None:
    assert is_automatic(make_key(random.Random(3).getrandbits, decode_buckets(value)))


def test_uuid_of_a_timed_key_begins_with_its_time_and_depends_on_the_handler() -> None:
    key = make_key(random.Random(4).getrandbits, 0, NOW_MS)
    first, second = (idempotent_uuid("S", None, handler, key) for handler in "ab")
    assert first >> 80 == second >> 80 == NOW_MS
    assert first != second
    assert not any(map(has_time, (f"{key}/0", key[:-1], f"{key}\n", key.upper())))


def test_keys_are_timed_only_while_the_server_confirms_it() -> None:
    keys = KeyMaker(random.Random(5).getrandbits)
    assert not has_time(keys.make("S", NOW_MS))
    keys.observe("S", [(TIMED_HEADER, b"true")], NOW_MS)
    assert has_time(keys.make("Other", NOW_MS + CONFIRMATION_MS - 1))
    assert not has_time(keys.make("S", NOW_MS + CONFIRMATION_MS))
    assert not has_time(keys.make("S", NOW_MS - 1))  # the clock was set back
    keys.observe("S", [], NOW_MS)
    assert not has_time(keys.make("S", NOW_MS))
