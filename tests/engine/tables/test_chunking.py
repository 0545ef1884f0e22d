"""Values split into the same chunks everywhere, and the chunks join to the same values."""

from hashlib import shake_128

import pytest
from tests.engine.chunked_values import (
    CHUNK_TABLES,
    VALUE,
    chunking_harness,
    payloads,
    stored_bytes,
    update,
)

from perdure.engine.commands.apply_version import CHUNKED_STATE, VERSIONS
from perdure.engine.commands.commands import RaiseApplyVersion
from perdure.engine.tables.chunking import join_value, split_value

NOISE = shake_128(b"noise").digest(300_000)
NUMBERS = str(list(range(40_000))).encode()


@pytest.mark.parametrize("size", [1, 2047, 2048, 2049, 16_384, 16_385, 250_000])
@pytest.mark.parametrize(
    "source", [NOISE, NUMBERS, bytes(250_000), b"\xff" * 250_000], ids=["noise", "text", "00", "ff"]
)
def test_chunks_join_to_the_value(source: bytes, size: int) -> None:
    root, chunks = split_value(source[:size])
    assert join_value(root, chunks.__getitem__) == source[:size]


def test_the_stored_format_is_frozen() -> None:
    """If this fails, replicas of different releases would store different chunks."""
    root, _ = split_value(NOISE + NUMBERS + bytes(2_000_000))
    assert root.hex() == "03730081ebd536a7b769ac2e80cffbacea3e3ba6e0609937a1a419b6daa6b57c60"


def test_chunking_begins_with_its_apply_version() -> None:
    harness = chunking_harness(CHUNKED_STATE - 1)
    before = update(harness, VALUE, VALUE)
    assert stored_bytes(harness, *CHUNK_TABLES) == 0
    raised = RaiseApplyVersion(CHUNKED_STATE, VERSIONS[CHUNKED_STATE])
    harness.propose(raised, harness.partitions[0])
    after = update(harness, VALUE, VALUE)
    assert stored_bytes(harness, *CHUNK_TABLES) > 0
    assert payloads(harness, before) == payloads(harness, after)
    harness.check()
