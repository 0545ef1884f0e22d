"""The text of API keys."""

import re
from random import Random

import pytest

from perdure.access.keys import (
    LENGTH,
    digest_of,
    format_digest,
    has_valid_checksum,
    make_key,
    parse_digest,
    start_of,
)

KEY = make_key(2**255 + 12_345)


def test_keys_have_the_form_that_scanners_look_for() -> None:
    random = Random(1)
    for secret in (0, 1, 2**256 - 1, *(random.getrandbits(256) for _ in range(200))):
        key = make_key(secret)
        assert re.fullmatch("pdk_[0-9A-Za-z]{49}", key)
        assert has_valid_checksum(key)
    assert len(KEY) == LENGTH == 53


def test_each_secret_has_its_own_key() -> None:
    assert len({make_key(secret) for secret in range(1_000)}) == 1_000
    assert make_key(2**256 - 1) != make_key(2**255 - 1)


def test_keys_with_an_error_are_recognised() -> None:
    assert not has_valid_checksum(KEY[:-1])
    assert not has_valid_checksum(KEY + "a")
    assert not has_valid_checksum("")
    assert not has_valid_checksum(KEY[:20] + KEY[21] + KEY[20] + KEY[22:])
    for at in range(len(KEY)):
        assert not has_valid_checksum(KEY[:at] + ("a" if KEY[at] != "a" else "b") + KEY[at + 1 :])


def test_digests_are_written_as_text() -> None:
    digest = digest_of(KEY)
    assert parse_digest(format_digest(digest)) == digest
    assert parse_digest(f" {format_digest(digest).upper()}\n") == digest
    assert KEY[4:8] == start_of(KEY)
    for wrong in ("", digest.hex(), "sha256:12", f"md5:{digest.hex()}"):
        with pytest.raises(ValueError, match="sha256"):
            parse_digest(wrong)
