"""Tests the idempotency keys that clients generate."""

import random

import pytest

from perdure.core.hashing import SERVICE_BUCKETS, hash_parts
from perdure.proto.automatic_keys import (
    bucket_of,
    decode_buckets,
    encode_buckets,
    is_automatic,
    make_key,
)


def test_client_and_server_compute_the_same_bucket() -> None:
    dice = random.Random(1)
    for _ in range(2_000):
        key = make_key(dice.getrandbits)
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
