"""Plays generated sequences of calls, attempts and operator actions on an engine."""

from collections.abc import Callable
from dataclasses import dataclass

from tests.engine import entries as e
from tests.engine.engine_harness import PIN, EngineHarness, Partition, any_of, check_indexes

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import LABELS
from perdure.engine.commands.commands import (
    Cancel,
    Effects,
    Kill,
    Pause,
    Purge,
    PurgeJournal,
    Resume,
)
from perdure.engine.commands.effects import (
    AttemptFailed,
    Effect,
    End,
    Fail,
    PauseAttempt,
    SetLabels,
    Suspend,
)
from perdure.engine.commands.erasure_commands import Erase
from perdure.engine.erasure import object_selector
from perdure.engine.tables.invocations import (
    Completed,
    Failure,
    Inboxed,
    Invoked,
    Scheduled,
    Target,
    object_of,
)
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.partition_store import PartitionStore

TARGETS: tuple[Target, ...] = (
    e.SERVICE,
    e.exclusive("a"),
    e.exclusive("b"),
    e.shared("a"),
    e.workflow("w"),
    e.workflow_shared("w"),
)
_FAILURE = AttemptFailure(500, "no")
Choice = tuple[int, int, int]
_KEYED_ONLY = range(4, 9)  # state and promises; leaders reject them from plain services


def _effect(
    harness: EngineHarness, ids: list[InvocationId], choice: Choice, is_keyed: bool
) -> Effect:
    what, which, number = choice
    if not is_keyed and what % 21 in _KEYED_ONLY:
        what = 1
    other = ids[which % len(ids)]
    target = TARGETS[number % len(TARGETS)]
    makers: tuple[Callable[[], Effect], ...] = (
        e.output,
        lambda: e.run(number),
        lambda: e.run_result(number, b"r"),
        lambda: e.sleep(number, harness.now_ms + number),
        lambda: e.set_state(b"k%d" % number, b"v"),
        lambda: e.get_state(number, b"k1"),
        e.clear_all_state,
        lambda: e.get_promise(number, "p"),
        lambda: e.resolve_promise(number, "p", b"x"),
        lambda: e.call(number + 1, other, target),
        lambda: e.send(number, other, target, invoke_time=number % 2 and harness.now_ms + 5),
        lambda: e.send_signal(other, 17),
        lambda: e.send_signal(other, 1),
        lambda: e.send_signal(other, "name", b"v"),
        lambda: e.attach(number, other),
        lambda: e.get_output(number, other),
        lambda: AttemptFailed(_FAILURE),
        lambda: Suspend(any_of(number, "#17", "name"), number),
        End,
        lambda: Fail(Failure(418, "teapot")),
        lambda: PauseAttempt(_FAILURE),
    )
    return makers[what % len(makers)]()


@dataclass(frozen=True)
class Submit:
    choice: Choice


@dataclass(frozen=True)
class Attempt:
    choices: tuple[Choice, ...]


@dataclass(frozen=True)
class Operate:
    choice: Choice


@dataclass(frozen=True)
class Wait:
    duration_ms: int


Step = Submit | Attempt | Operate | Wait
OPERATIONS = (Cancel, Kill, Purge, PurgeJournal, Pause, Resume)


def play(harness: EngineHarness, steps: list[Step], ids: list[InvocationId] | None = None) -> None:
    """Applies the steps of a random history."""
    count = harness.partition_count
    ids = ids or [harness.new_id(number % count) for number in range(8)]
    for step in steps:
        match step:
            case Submit((a, b, c)):
                delay = 0 if a % 3 else harness.now_ms + c
                kept = (1000 * (b % 3), 500 * (b % 2))
                harness.submit(
                    TARGETS[c % 6],
                    ids[b % 8],
                    execute_at_ms=delay,
                    retention=kept,
                    labels=(("a", str(b % 2)),) if a % 2 else (),
                    deadline_ms=0 if a % 4 else harness.now_ms + 200 * b,
                )
            case Attempt(choices):
                running = [id for id in ids if isinstance(harness.row(id), Invoked)]
                if running:
                    id = running[choices[0][1] % len(running)]
                    is_keyed = harness.started(id).spec.target.key is not None
                    effects = [_effect(harness, ids, choice, is_keyed) for choice in choices]
                    if (
                        choices[0][2] % 3 == 0
                        and harness.partitions[0].store.apply_version >= LABELS
                    ):
                        effects.insert(0, SetLabels((("a", "x" * (choices[0][0] % 3)),)))
                    session = harness.session(id)
                    harness.propose(Effects(id, session, PIN, effects), harness.partition_for(id))
            case Operate((_, b, c)) if c > 7:
                if (row := harness.row(id := ids[b % 8])) is not None:
                    erase = Erase(id, object_selector(object_of(row.spec)), "")
                    harness.propose(erase, harness.partition_for(id))
            case Operate((a, b, _)):
                harness.operate(OPERATIONS[a % 6], ids[b % 8])
            case Wait(duration_ms):
                harness.advance(duration_ms)
        harness.deliver_messages()
        for partition in harness.partitions:
            check_tables(partition)


def check_tables(partition: Partition) -> None:
    """Checks invariants that hold after every record."""
    store = partition.store
    for key, row in store.invocations.scan(b"", 1000):
        id = InvocationId(key)
        match row:
            case Invoked():
                assert len(store.journal.scan(id)) == row.progress.journal_length
            case Inboxed():
                assert row.spec.target.kind == e.exclusive("").kind
            case Completed():
                assert store.results.get(key) is not None
                assert len(store.journal.scan(id)) == row.progress.journal_length
            case Scheduled():
                prefix = row.spec.prefix
                length = prefix.journal_length if prefix is not None else 1
                assert len(store.journal.scan(id)) == length
            case _:
                assert len(store.journal.scan(id)) == row.progress.journal_length
        has_attachers = getattr(row, "has_attachers", False) or (
            not isinstance(row, Scheduled | Inboxed | Completed) and row.progress.has_attachers
        )
        assert bool(store.attachers.scan(id)) == has_attachers
    check_indexes(store)
    _check_locks(store)


def _check_locks(store: PartitionStore) -> None:
    for _, lock in store.locks.scan(b"", 1000):
        holder = store.invocations.get(lock.holder)
        assert holder is not None
        assert not isinstance(holder, Scheduled | Inboxed | Completed)
        assert lock.head <= lock.tail
