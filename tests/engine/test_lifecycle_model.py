"""Random histories of invocations, compared with a simple model, with crashes between records.

After each step, statuses, journal lengths, results, awaited events and queues must agree with
lifecycle_model.py. At the end, replaying the log from any checkpoint must give the same tables.
"""

from dataclasses import dataclass

import pytest
from hypothesis import Phase, example, given, settings
from hypothesis import strategies as st
from tests.engine import entries as e
from tests.engine.engine_harness import FIRST_MS, PIN, EngineHarness, Partition, any_of
from tests.engine.lifecycle_model import Life, Model

from perdure.core.ids import InvocationId
from perdure.core.limits import EVENTS_PER_INVOCATION_MAX
from perdure.engine.commands.actions import OperatorResult, Outcome, Recorded, Stale
from perdure.engine.commands.commands import (
    Cancel,
    Command,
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
    Suspend,
    Yield,
)
from perdure.engine.state_machine import Origin
from perdure.engine.tables.invocations import (
    Completed,
    Failure,
    Invoked,
    Success,
    Suspended,
    Target,
)
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.keys import sequence_suffix
from perdure.engine.tables.objects import WaitingInvocation, WaitingMutation
from perdure.storage.memory import MemoryStore, MemoryTables

KEYS = (None, None, "a", "b")
KEPT = ((0, 0), (3000, 3000), (3000, 500), (3000, 0))
VERBS: dict[str, type[Cancel | Kill | Purge | PurgeJournal | Pause | Resume]] = {
    "cancel": Cancel,
    "kill": Kill,
    "purge": Purge,
    "purge_journal": PurgeJournal,
    "pause": Pause,
    "resume": Resume,
}
LIVES_MAX = 12


class FragileWorld(EngineHarness):
    """One partition whose node crashes after some records. The log and flushed tables remain."""

    def __init__(self, rests: list[int]) -> None:
        super().__init__()
        self._rests = rests
        self._disk: dict[bytes, bytes] = {}
        self._records = 0

    def propose(self, command: Command, at: Partition, origin: Origin | None = None) -> Outcome:
        outcome = super().propose(command, self.partitions[0], origin)
        self._records += 1
        match self._rests[self._records % len(self._rests)] % 4:
            case 0:
                self._disk = self.partitions[0].tables()
            case 1:
                self.partitions[0] = reopened(self.partitions[0], self._disk)
            case _:
                pass
        return outcome


def reopened(partition: Partition, disk: dict[bytes, bytes]) -> Partition:
    """Returns the partition of a new process, with the flushed tables and the rest of the log."""
    fresh = Partition(partition.number, partition.count, MemoryStore(MemoryTables(disk)))
    start = fresh.store.applied_lsn
    fresh.log = partition.log[:start]
    for record in partition.log[start:]:
        fresh.apply(record)
    return fresh


@dataclass
class Pair:
    """The engine and the model, which get the same requests."""

    harness: EngineHarness
    model: Model
    ids: list[InvocationId]
    tokens: int = 0

    def life(self, choice: int, *statuses: str) -> Life | None:
        found = [life for life in self.model.lives if not statuses or life.status in statuses]
        return found[choice % len(found)] if found else None

    def token(self) -> int:
        """Returns a new completion id. Calls need two ids."""
        self.tokens += 2
        return self.tokens

    # --- Steps ----------------------------------------------------------------------------------

    def submit(self, a: int, b: int, c: int) -> None:
        if len(self.ids) >= LIVES_MAX:
            return
        key, kept, delay = KEYS[a % 4], KEPT[b % 4], (c % 3) * 250
        id = self.harness.new_id()
        self.ids.append(id)
        execute_at_ms = self.harness.now_ms + delay if delay else 0
        self.harness.submit(target_of(key), id, execute_at_ms=execute_at_ms, retention=kept)
        self.model.submit(key, delay, kept)

    def attempt(self, a: int, b: int, c: int) -> None:
        life = self.life(a, "invoked")
        if life is None:
            return
        effect = (
            self._step,
            self._sleep,
            self._call,
            self._suspend,
            self._suspend,
            self._fail,
            self._give_up,
            self._end,
            self._late,
        )[b % 9]
        effect(life, c)

    def _apply(self, life: Life, *effects: Effect) -> None:
        outcome = self.harness.effects(self.ids[life.number], *effects)
        assert isinstance(outcome, Recorded)

    def _step(self, life: Life, _c: int) -> None:
        number = self.token()
        self._apply(life, e.run(number), e.run_result(number, b"r"))
        self.model.record(life, 2)
        life.arrived[str(number)] = life.length - 1

    def _sleep(self, life: Life, c: int) -> None:
        number, duration = self.token(), 1 + c * 100
        self._apply(life, e.sleep(number, self.harness.now_ms + duration))
        self.model.sleep(life, str(number), duration)

    def _call(self, life: Life, c: int) -> None:
        if len(self.ids) >= LIVES_MAX:
            self._step(life, c)
            return
        number, key = self.token(), KEYS[c % 4]
        child = self.harness.new_id()
        self.ids.append(child)
        if c % 3:
            self._apply(life, e.call(number, child, target_of(key)))
            self.model.call(life, key, 0, str(number))
        else:
            delay = (c % 2) * 400
            at = self.harness.now_ms + delay if delay else 0
            self._apply(life, e.send(number, child, target_of(key), invoke_time=at))
            self.model.call(life, key, delay, None)
            life.arrived[str(number)] = life.length - 1

    def _suspend(self, life: Life, c: int) -> None:
        candidates = [str(number) for number in range(2, self.tokens + 1, 2)][-4:]
        waits = candidates[: c % 4] + (["#1"] if c % 2 else []) + (["#17"] if c % 3 else [])
        waits = waits or ["#17"]
        delivered = life.length if c % 5 else 0
        leaves = [token if token.startswith("#") else int(token) for token in waits]
        self._apply(life, Suspend(any_of(*leaves), delivered))
        self.model.suspend(life, frozenset(waits), delivered)

    def _fail(self, life: Life, c: int) -> None:
        """The attempt fails. If a pause was requested, the invocation is paused."""
        failure = AttemptFailure(500, f"no {c % 2}")
        if c % 2:
            self._apply(life, AttemptFailed(failure))
        else:
            self._apply(life, Yield(failure))
            self.model.give_up(life, only_if_asked=True)

    def _give_up(self, life: Life, _c: int) -> None:
        self._apply(life, PauseAttempt(AttemptFailure(500, "often")))
        self.model.give_up(life, only_if_asked=False)

    def _end(self, life: Life, c: int) -> None:
        id = self.ids[life.number]
        if c % 4:
            assert isinstance(self.harness.end(id, e.output(b"done")), Recorded)
            self.model.record(life, 1)
            self.model.finish(life, "done")
        else:
            self._apply(life, Fail(Failure(418, "teapot")))
            self.model.finish(life, "teapot")

    def _late(self, life: Life, _c: int) -> None:
        """Effects of another session are ignored."""
        id = self.ids[life.number]
        session = self.harness.session(id) - 1
        assert self.harness.effects(id, e.output(), session=session) == Stale()

    def operate(self, a: int, b: int, _c: int) -> None:
        life = self.life(a)
        if life is not None:
            verb = sorted(VERBS)[b % len(VERBS)]
            result = self.harness.operate(VERBS[verb], self.ids[life.number])
            assert result is OperatorResult(self.model.operate(verb, life))

    def signal(self, a: int, _b: int, _c: int) -> None:
        life = self.life(a)
        if life is not None:
            self.harness.signal(self.ids[life.number], 17)
            self.model.arrive(life, "#17")

    def wait(self, a: int, b: int, _c: int) -> None:
        duration = (a + 1) * (b + 1) * 20
        self.harness.advance(duration)
        self.model.advance(duration)

    # --- Comparing --------------------------------------------------------------------------------

    def check(self) -> None:
        store = self.harness.partitions[0].store
        for life, id in zip(self.model.lives, self.ids, strict=True):
            assert self.harness.status(id) == life.status, life
            row = self.harness.row(id)
            assert len(store.events.scan(id)) <= EVENTS_PER_INVOCATION_MAX
            match row:
                case Invoked():
                    assert row.is_pausing == life.is_pausing
                    assert row.progress.journal_length == life.length
                    assert (row.progress.pin is not None) == life.is_pinned
                case Suspended():
                    assert _leaves(row) == life.waits
                case Completed():
                    result = self.harness.result(id)
                    text = "done" if isinstance(result, Success) else ""
                    text = result.message if isinstance(result, Failure) else text
                    assert (text, row.progress.journal_length) == (life.result, life.length)
                case _:
                    pass
            assert len(store.journal.scan(id)) == (life.length if row is not None else 0)
        for key in ("a", "b"):
            queue = self.model.queues.get(key, [])
            assert self._queue(key) == [self.ids[life.number] for life in queue]

    def _queue(self, key: str) -> list[InvocationId]:
        """Returns the holder of a key's lock, and the invocations that wait for it."""
        store = self.harness.partitions[0].store
        for group, lock in store.locks.scan(b"", 100):
            holder = self.harness.row(lock.holder)
            assert holder is not None
            if holder.spec.target.key == key:
                waiting = [
                    row
                    for sequence in range(lock.head, lock.tail)
                    if (row := store.inbox.get(group, sequence_suffix(sequence))) is not None
                ]
                return [lock.holder, *(_id_of(row) for row in waiting)]
        return []


def _id_of(row: WaitingInvocation | WaitingMutation) -> InvocationId:
    assert isinstance(row, WaitingInvocation)
    return row.id


def _leaves(row: Suspended) -> frozenset[str]:
    awaiting = row.awaiting
    return frozenset(
        [*map(str, awaiting.completions), *(f"#{index}" for index in awaiting.signals)]
    )


def target_of(key: str | None) -> Target:
    return e.SERVICE if key is None else e.exclusive(key)


Choice = tuple[int, int, int, int]
_STEPS: st.SearchStrategy[list[Choice]] = st.lists(
    st.tuples(st.integers(0, 9), st.integers(0, 11), st.integers(0, 11), st.integers(0, 11)),
    min_size=50,  # shorter lists test too little
    max_size=90,
)


def play(pair: Pair, steps: list[Choice]) -> None:
    """Applies the steps to both, and compares them after each step."""
    for kind, a, b, c in steps:
        step = (
            pair.submit,
            pair.submit,
            pair.attempt,
            pair.attempt,
            pair.attempt,
            pair.attempt,
            pair.operate,
            pair.operate,
            pair.signal,
            pair.wait,
        )[kind]
        step(a, b, c)
        pair.check()


# An invocation holds a key, and another one waits for it. Both are killed with their ancestor. The
# holder is its child, and the waiting one its grandchild. So the grandchild gets the lock before it
# is killed.
_KILLED_BEHIND_AN_UNCLE: list[Choice] = [
    (0, 0, 0, 0),
    (2, 0, 2, 0),  # calls the parent of the grandchild
    (2, 0, 2, 11),  # and the holder of the key "b"
    (2, 1, 2, 11),  # calls the grandchild, which waits for the key
    (6, 0, 1, 0),
]


@pytest.mark.long
@given(_STEPS, st.lists(st.integers(0, 7), min_size=1, max_size=9), st.integers(0, 1000))
@example(_KILLED_BEHIND_AN_UNCLE, [0], 0)
# Shrinking takes over a minute, so it is disabled. Add Phase.shrink to find a short history.
@settings(max_examples=150, phases=(Phase.explicit, Phase.reuse, Phase.generate))
def test_lifecycle_matches_model(steps: list[Choice], rests: list[int], cut: int) -> None:
    harness = FragileWorld(rests)
    play(Pair(harness, Model(FIRST_MS), []), steps)
    harness.check()
    (partition,) = harness.partitions
    # Replay from a checkpoint.
    head = Partition(0, 1)
    for record in partition.log[: cut % (len(partition.log) + 1)]:
        head.apply(record)
    disk = head.tables() if head.log else {}
    assert reopened(partition, disk).tables() == partition.tables()


def test_model_reaches_all_statuses() -> None:
    """The steps reach every status. Otherwise comparing would prove little."""
    harness = EngineHarness()
    pair = Pair(harness, Model(FIRST_MS), [])
    seen: set[str] = set()
    steps: list[Choice] = [
        (0, 2, 1, 0),  # holds key "a"
        (0, 2, 1, 0),  # waits for key "a"
        (0, 0, 1, 1),  # scheduled
        (0, 0, 1, 0),
        (2, 0, 1, 3),  # sleeps
        (2, 0, 3, 3),  # and suspends
        (6, 0, 4, 0),
        (2, 1, 6, 0),  # fails for good
        (2, 2, 7, 1),
        (9, 11, 11, 0),
    ]
    for step in steps:
        play(pair, [step])
        seen |= {life.status for life in pair.model.lives}
    assert seen >= {"invoked", "inboxed", "scheduled", "suspended", "paused"}


# --- In the same millisecond ---------------------------------------------------------------------


def test_cancel_after_end_in_same_millisecond() -> None:
    harness = EngineHarness()
    invocation = harness.invoke()
    harness.end(invocation, e.output(b"done"))
    assert harness.operate(Cancel, invocation) is OperatorResult.COMPLETED
    assert harness.result(invocation) == Success(b"done")
    harness.check()


@pytest.mark.parametrize("verb", [Cancel, Kill, Pause])
def test_end_after_operator_request_in_same_millisecond(
    verb: type[Cancel | Kill | Pause],
) -> None:
    """After a kill, the end of an attempt is ignored. A cancel or pause comes too late."""
    harness = EngineHarness()
    invocation = harness.invoke()
    session = harness.session(invocation)
    assert harness.operate(verb, invocation) in (OperatorResult.ACCEPTED, OperatorResult.DONE)
    outcome = harness.effects(invocation, e.output(b"done"), End(), session=session)
    if verb is Kill:
        assert outcome == Stale()
        assert harness.result(invocation) == Failure(409, "killed")
    else:
        assert harness.result(invocation) == Success(b"done")
    harness.check()


def test_kill_while_child_ends() -> None:
    """Each invocation has one result, and late messages are ignored."""
    harness = EngineHarness(partition_count=2)
    caller = harness.invoke(id=harness.new_id(0))
    child, grandchild = harness.new_id(1), harness.new_id(0)
    harness.effects(caller, e.call(2, child, e.OTHER))
    harness.effects(child, e.call(2, grandchild, e.OTHER))
    # The child ends while the caller is killed.
    ended = Effects(child, harness.session(child), PIN, [e.output(), End()])
    harness.propose(ended, harness.partition_for(child))
    harness.propose(Kill(caller), harness.partition_for(caller))
    harness.deliver_messages()
    assert harness.result(caller) == Failure(409, "killed")
    assert harness.result(child) == Success(b"ok")
    assert harness.status(grandchild) == "invoked"  # the child had ended, so it passed on no kill
    harness.check()
