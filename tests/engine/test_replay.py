"""Random histories are replayed, and must give the same tables, byte for byte.

The log is replayed completely, with flushes in between, and from any checkpoint.
"""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.engine import entries as e
from tests.engine.engine_harness import (
    PIN,
    EngineHarness,
    Partition,
    invoked,
    outgoing_count,
    upgraded,
)
from tests.engine.lifecycle_steps import continuation, rerun
from tests.engine.random_histories import Attempt, Choice, Operate, Step, Submit, Wait, play

from perdure.engine.commands.commands import (
    Effects,
)
from perdure.engine.tables.invocations import (
    Completed,
    Invoked,
)
from perdure.storage.memory import MemoryStore, MemoryTables

_CHOICE: st.SearchStrategy[Choice] = st.tuples(
    st.integers(0, 20), st.integers(0, 9), st.integers(1, 9)
)
_STEP: st.SearchStrategy[Step] = st.one_of(
    st.builds(Submit, _CHOICE),
    st.builds(Attempt, st.lists(_CHOICE, min_size=1, max_size=4).map(tuple)),
    st.builds(Operate, _CHOICE),
    st.builds(Wait, st.integers(0, 2000)),
)


@pytest.mark.slow
@given(st.lists(_STEP, max_size=60), st.integers(1, 3), st.booleans())
@settings(max_examples=120)
def test_replay_gives_same_tables(steps: list[Step], partition_count: int, is_latest: bool) -> None:
    harness = (upgraded if is_latest else EngineHarness)(partition_count)
    play(harness, steps)
    assert all(outgoing_count(partition) == 0 for partition in harness.partitions)
    harness.check()


@pytest.mark.slow
@given(st.lists(_STEP, min_size=5, max_size=40), st.data())
@settings(max_examples=60)
def test_replay_from_checkpoint_gives_same_tables(steps: list[Step], data: st.DataObject) -> None:
    harness = EngineHarness()
    play(harness, steps)
    (original,) = harness.partitions
    cut = data.draw(st.integers(0, len(original.log)))
    head = Partition(0, 1)
    for record in original.log[:cut]:
        head.apply(record)
    checkpoint = head.tables() if cut else {}
    # A new process has the flushed tables and the rest of the log.
    tail = Partition(0, 1, MemoryStore(MemoryTables(checkpoint)))
    assert tail.store.applied_lsn == cut
    for record in original.log[cut:]:
        tail.apply(record)
    assert tail.tables() == original.tables()


@pytest.mark.long
@given(st.lists(st.tuples(st.lists(_STEP, max_size=12), _CHOICE), max_size=8), st.integers(1, 3))
@settings(max_examples=60)
def test_replay_with_further_runs_gives_same_tables(
    rounds: list[tuple[list[Step], Choice]], partition_count: int
) -> None:
    harness = upgraded(partition_count)
    ids = [harness.new_id(number % partition_count) for number in range(8)]
    for steps, (a, b, c) in rounds:
        play(harness, steps, ids)
        for id in ids[b % 2 :: 2]:
            row = harness.row(id)
            if isinstance(row, Completed):
                rerun(harness, id, 1 + c % (row.progress.journal_length or 1), is_retry=a == 0)
            elif isinstance(row, Invoked):
                harness.end(id, continuation(cancels=c % 2) if a % 2 else e.output())
    play(harness, [Wait(0)], ids)
    harness.check()


def test_new_leader_finds_all_work_in_tables() -> None:
    """A new leader finds all work in the tables that its predecessor knew from actions."""
    harness = EngineHarness(partition_count=2)
    running = harness.invoke(id=harness.new_id(0))
    asleep = harness.invoke(id=harness.new_id(0))
    harness.effects(asleep, e.sleep(1, harness.now_ms + 50))
    harness.suspend(asleep, 1)
    later = harness.invoke(id=harness.new_id(0), execute_at_ms=harness.now_ms + 50)
    child = harness.new_id(1)
    command = Effects(running, harness.session(running), PIN, [e.send(1, child, e.OTHER)])
    harness.propose(command, harness.partitions[0])  # stays in the outbox
    disk = MemoryStore(MemoryTables(harness.partitions[0].tables()))
    harness.partitions[0] = reopened = Partition(0, 2, disk)
    assert invoked(harness) == [(running, harness.session(running))]
    assert len(reopened.store.timers.earliest(10)) == 2
    assert outgoing_count(reopened) == 1
    harness.deliver_messages()
    assert harness.status(child) == "invoked"
    harness.advance(50)
    assert (harness.status(asleep), harness.status(later)) == ("invoked", "invoked")
    harness.effects(running, e.run_result(2, b"x"))
    harness.end(running, e.output(b"after the restart"))
    assert harness.status(running) == "completed"
