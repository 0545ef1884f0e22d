"""Journals share the chunks of large state values, and read back unchanged."""

import random

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import EngineHarness
from tests.engine.test_restart import restart

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import CHUNKED_STATE, VERSIONS
from perdure.engine.commands.commands import Kill, Purge, PurgeJournal, RaiseApplyVersion
from perdure.engine.tables.partition_store import TableId

CHAT = e.exclusive("ada")
VALUE = random.Random(1).randbytes(20_000)
CHUNK_TABLES = (TableId.CHUNKS, TableId.CHUNK_COUNTS, TableId.CHUNK_ROOTS)


def harness_at(version: int = CHUNKED_STATE) -> EngineHarness:
    harness = EngineHarness()
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])
    return harness


def update(
    harness: EngineHarness, old: bytes, new: bytes, retention: tuple[int, int] = (e.DAY_MS,) * 2
) -> InvocationId:
    """Runs a call that reads a value and writes another one."""
    id = harness.invoke(CHAT, retention=retention)
    harness.end(id, e.get_eager_state(b"list", old), e.set_state(b"list", new), e.output())
    return id


def stored_bytes(harness: EngineHarness, *tables: TableId) -> int:
    rows = harness.partitions[0].tables()
    return sum(len(key) + len(row) for key, row in rows.items() if key[0] in tables)


def payloads(harness: EngineHarness, id: InvocationId) -> list[bytes]:
    return [entry.payload for _, entry in harness.entries(id)]


def test_entries_read_back_unchanged() -> None:
    harness = harness_at()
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
    dice, harness = random.Random(2), harness_at()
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
    harness = harness_at()
    id = harness.invoke(CHAT, body=VALUE)
    harness.end(id, e.set_state(b"list", VALUE[:8000]), e.output(VALUE))
    assert stored_bytes(harness, *CHUNK_TABLES) == 0


def test_chunks_outlive_the_journal_that_added_them() -> None:
    harness = harness_at()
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
    harness = harness_at()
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
    harness = harness_at()
    old = update(harness, VALUE, VALUE)
    harness.invoke(CHAT)
    queued, _ = restart(harness, old, 2)
    assert harness.status(queued) == "inboxed"
    harness.operate(Purge, old)
    harness.operate(Kill, queued)
    harness.operate(Purge, queued)  # from apply version 7, it leaves a record
    assert stored_bytes(harness, *CHUNK_TABLES) == 0
