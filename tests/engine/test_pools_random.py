"""Random histories of scopes: no limit is exceeded, nothing leaks, and queues keep their order."""

import random
from collections import defaultdict

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import SERVICE, exclusive, sleep
from tests.engine.pool_checks import LimitWitness

from perdure.core.ids import InvocationId
from perdure.engine.commands.commands import Cancel, Kill, Pause, Resume
from perdure.engine.commands.effects import BackOff
from perdure.engine.tables.invocations import HandlerKind, Inboxed, Scheduled, Target, make_flow
from perdure.engine.tables.pools import queue_of
from perdure.engine.tables.ruleset import Rule

TARGETS = (SERVICE, Target("B", "go", None, HandlerKind.SERVICE), exclusive("x"), exclusive("y"))
PATTERNS = ("*", "s", "t", "s/*", "*/a", "s/a", "s/b", "*/*/*", "s/a/x")


class History:
    """A random history of one partition."""

    def __init__(self, seed: int) -> None:
        self.dice = random.Random(seed)
        self.harness = EngineHarness()
        (self.partition,) = self.harness.partitions
        self.witness = LimitWitness(self.partition)
        self.ids: list[InvocationId] = []
        self.accepted: dict[tuple[bytes, int], list[InvocationId]] = defaultdict(list)

    def step(self) -> None:
        dice, harness = self.dice, self.harness
        match dice.randrange(12):
            case 0 | 1 | 2 | 3:
                self.submit()
            case 4:
                chosen = dice.sample(PATTERNS, dice.randint(0, 4))
                harness.set_rules(**{each: self.rule() for each in chosen})
            case 5:
                harness.advance(dice.choice((1, 2000, 5000)))
            case 6 if self.ids:
                operation = dice.choice((Cancel, Kill, Pause, Resume, Resume))
                harness.operate(operation, dice.choice(self.ids))
            case _:
                running = [id for id in self.ids if harness.status(id) == "invoked"]
                if running:
                    self.run(dice.choice(running))
        self.witness.check()
        self.check_order()

    def rule(self) -> Rule:
        dice = self.dice
        rate = dice.choice((None, None, (1, 1000), (3, 5000)))
        return Rule(
            dice.choice((0, 1, 2, 3, None)),
            rate=rate,
            burst=dice.choice((1, 3)) if rate else 1,
            weight=dice.choice((1, 1, 4)),
        )

    def submit(self) -> None:
        scope = self.dice.choice("sst")
        key = self.dice.choice(("", "a", "b", "a/x", "a/y"))
        urgency = self.dice.choice((0, 3, 3, 3, 7))
        flow = make_flow(scope, key, urgency) if self.dice.random() < 0.9 else None
        target = self.dice.choice(TARGETS)
        delay = self.dice.choice((0, 0, 0, 1500))
        at = self.harness.now_ms + delay if delay else 0
        id = self.harness.invoke(target, flow=flow, execute_at_ms=at)
        self.ids.append(id)
        if flow is not None and not delay:
            self.accepted[queue_of(flow, target), urgency].append(id)

    def run(self, id: InvocationId) -> None:
        harness, now_ms = self.harness, self.harness.now_ms
        match self.dice.randrange(5):
            case 0:
                number = self.dice.randint(1, 10**6)
                harness.effects(id, sleep(number, now_ms + self.dice.choice((1, 3000))))
                harness.suspend(id, number)
            case 1 if harness.started(id).spec.flow is not None:
                harness.effects(id, BackOff(now_ms + 2000, 1, 1))
            case _:
                harness.fail(id, 500, "done")

    def check_order(self) -> None:
        """Checks that the calls of a queue start in the order in which they were accepted."""
        for ids in self.accepted.values():
            rows = [self.harness.row(id) for id in ids]
            waits = [isinstance(row, Inboxed | Scheduled) for row in rows if row is not None]
            assert waits == sorted(waits), "a later call has started first"

    def end(self) -> None:
        """Kills everything, which leaves nothing behind."""
        for id in self.ids:
            self.harness.operate(Kill, id)
            self.witness.check()
        self.harness.advance(30_000)
        store = self.partition.store
        for table in (store.pools, store.pool_turns, store.pool_times, store.locks):
            assert not table.scan(b"", 10)
        self.harness.check()


def _play(seed: int, steps: int) -> None:
    history = History(seed)
    for _ in range(steps):
        history.step()
    history.end()


@pytest.mark.parametrize("seed", range(3))
def test_short_history_is_sound(seed: int) -> None:
    _play(seed, 60)


@pytest.mark.long
@pytest.mark.parametrize("first", range(0, 60, 20))
def test_long_histories_are_sound(first: int) -> None:
    for seed in range(first, first + 20):
        _play(seed, 200)
