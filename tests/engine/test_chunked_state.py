"""Journals share the chunks of large state values, and read back unchanged."""

import random

import pytest
from tests.engine import entries as e
from tests.engine.chunked_values import (
    CHAT,
    CHUNK_TABLES,
    VALUE,
    chunking_harness,
    payloads,
    stored_bytes,
    update,
)
from tests.engine.lifecycle_steps import restart

from perdure.engine.commands.commands import Kill, Purge, PurgeJournal
from perdure.engine.tables.partition_store import TableId


def test_entries_read_back_unchanged() -> None:
    harness = chunking_harness()
    written = [e.get_eager_state(b"list", b"x" * 70_000), e.set_state(b"list", VALUE)]
    id = harness.invoke(CHAT)
    harness.effects(id, *written, e.get_state(1, b"list"))
    for _ in ("in memory", "flushed"):
        assert payloads(harness, id)[1:3] == [effect.payload for effect in written]
        assert harness.notification(id, 4).value.content == VALUE
        assert stored_bytes(harness, TableId.JOURNAL) < 1000
    harness.check()


@pytest.mark.slow
@pytest.mark.parametrize("edit", ["append", "prepend", "insert", "slide"])
def test_a_small_edit_stores_little_however_large_the_value_is(edit: str) -> None:
    dice, harness = random.Random(2), chunking_harness()
    value = dice.randbytes(500_000)
    update(harness, value, value)
    before = stored_bytes(harness, TableId.JOURNAL, *CHUNK_TABLES)
    for _ in range(10):
        at = {"prepend": 0, "insert": dice.randrange(len(value))}.get(edit, len(value))
        edited = value[1000 if edit == "slide" else 0 : at] + dice.randbytes(1000) + value[at:]
        update(harness, value, edited)
        value = edited
    assert stored_bytes(harness, TableId.JOURNAL, *CHUNK_TABLES) - before < 10 * 20_000


def test_small_values_and_other_entries_have_no_chunks() -> None:
    harness = chunking_harness()
    id = harness.invoke(CHAT, body=VALUE)
    harness.end(id, e.set_state(b"list", VALUE[:8000]), e.output(VALUE))
    assert stored_bytes(harness, *CHUNK_TABLES) == 0


def test_chunks_outlive_the_journal_that_added_them() -> None:
    harness = chunking_harness()
    first, second = update(harness, VALUE, VALUE + b"a"), update(harness, VALUE + b"a", VALUE)
    expected = payloads(harness, second)
    harness.operate(Purge, first)
    assert payloads(harness, second) == expected
    restarted, _ = restart(harness, second, 2)
    harness.operate(Purge, second)
    assert payloads(harness, restarted) == expected[:3]
    harness.check()


@pytest.mark.parametrize(
    "how", ["purge", "purge journal", "expire", "expire journal", "no journal"]
)
def test_chunks_are_deleted_with_the_last_journal(how: str) -> None:
    harness = chunking_harness()
    journal_ms = {"expire journal": 1000, "no journal": 0}.get(how, e.DAY_MS)
    ids = [
        update(harness, VALUE, new, (e.DAY_MS, journal_ms)) for new in (VALUE * 2, bytes(70_000))
    ]
    assert (stored_bytes(harness, *CHUNK_TABLES) > 0) == (how != "no journal")
    if how.startswith("purge"):
        for id in ids:
            harness.operate(Purge if how == "purge" else PurgeJournal, id)
    else:
        harness.advance(journal_ms)
    assert stored_bytes(harness, TableId.JOURNAL, *CHUNK_TABLES) == 0
    harness.check()


def test_killing_a_queued_restart_releases_its_chunks() -> None:
    harness = chunking_harness()
    old = update(harness, VALUE, VALUE)
    harness.invoke(CHAT)
    queued, _ = restart(harness, old, 2)
    assert harness.status(queued) == "inboxed"
    harness.operate(Purge, old)
    harness.operate(Kill, queued)
    harness.operate(Purge, queued)  # from apply version 7, it leaves a record
    assert stored_bytes(harness, *CHUNK_TABLES) == 0
