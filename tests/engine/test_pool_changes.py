"""Unfinished invocations move to other shared pools, whatever they are waiting for."""

import random

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.entries import exclusive, sleep
from tests.engine.shared_pool_calls import SERVICE, check_empty, finish, running, settle, submit

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import CallDecided
from perdure.engine.commands.apply_version import POOL_CHANGES
from perdure.engine.commands.commands import Cancel, Kill, Pause, RaiseApplyVersion, Resume
from perdure.engine.commands.effects import BackOff, LeavePools, SwitchPools
from perdure.engine.commands.pool_commands import ChangePools, PoolChange
from perdure.engine.tables.invocations import PRIORITY_DEFAULT, FlowControl, Queued
from perdure.engine.tables.ruleset import Rule


def upgraded() -> EngineHarness:
    harness = EngineHarness(3)
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(POOL_CHANGES, "0.14.0"), partition)
    return harness


def limited(**rules: Rule) -> EngineHarness:
    harness = upgraded()
    harness.set_rules(**{f"@{name}": rule for name, rule in rules.items()})
    return harness


def move(harness: EngineHarness, id: InvocationId, *pools: str, priority: int = PRIORITY_DEFAULT):
    change = PoolChange(id, harness.row(id).spec.accepted_lsn, pools, priority)
    harness.propose(ChangePools((change,), 2), harness.partition_for(id))


def test_waiting_calls_move_in_order_and_running_ones_stay() -> None:
    harness = limited(old=Rule(1), new=Rule(1))
    ids = submit(harness, *["@old"] * 4)
    for id in ids:
        move(harness, id, "@new")
        settle(harness)
    assert running(harness, ids) == [0, 1]
    finish(harness, ids[0])
    assert running(harness, ids) == [1]
    finish(harness, ids[1])
    assert running(harness, ids) == [2]


def test_change_for_an_earlier_run_is_ignored() -> None:
    harness = limited(old=Rule(0))
    (id,) = submit(harness, "@old")
    change = PoolChange(id, harness.row(id).spec.accepted_lsn - 1, (), PRIORITY_DEFAULT)
    harness.propose(ChangePools((change,), 2), harness.partition_for(id))
    assert harness.row(id).spec.flow.pools == ("@old",)


def test_client_that_awaits_the_old_pool_is_answered() -> None:
    harness = limited(old=Rule(0, queue=0))
    ids = [harness.new_id(number) for number in range(3)]
    for id in ids:
        harness.invoke(SERVICE, id=id, flow=FlowControl("", pools=("@old",)))
    undecided = [id for id in ids if harness.row(id) is not None]
    assert len(undecided) == 2  # The pool's own partition rejects its call at once.
    for id in undecided:
        move(harness, id)
        assert CallDecided(id, None) in harness.partition_for(id).actions
    settle(harness)
    assert running(harness, undecided) == [0, 1]


@pytest.mark.parametrize(
    ("has_run", "failures", "is_counted"), [(False, 0, True), (True, 0, False), (True, 1, True)]
)
def test_switch_counts_towards_rates_unless_it_resumes(has_run, failures, is_counted) -> None:
    harness = limited(new=Rule(rate=(1, 60_000)))
    submit(harness, "@new")
    id = harness.invoke(SERVICE)
    earlier = [sleep(1, harness.now_ms + 10**6)] * has_run
    harness.effects(id, *earlier, SwitchPools(("@new",), PRIORITY_DEFAULT, failures, failures))
    settle(harness)
    assert isinstance(harness.row(id), Queued) == is_counted
    assert harness.row(id).spec.flow.pools == ("@new",)


class History:
    """A random history in which messages to and from the old pools are still on their way."""

    def __init__(self, seed: int) -> None:
        self.dice = random.Random(seed)
        self.harness = upgraded()
        rules = {"@a": Rule(1), "@b": Rule(2), "@b/*": Rule(1), "@c": Rule(rate=(1, 1000))}
        self.harness.set_rules(s=Rule(2), **rules)
        self.ids: list[InvocationId] = []

    def pools(self) -> tuple[str, ...]:
        return self.dice.choice(((), ("@a",), ("@b/x",), ("@b/y",), ("@c",), ("@a", "@b/x")))

    def step(self) -> None:
        dice, harness = self.dice, self.harness
        ids = [id for id in self.ids if harness.row(id) is not None]
        active = [id for id in ids if harness.status(id) == "invoked"]
        match dice.randrange(12):
            case 0 | 1 | 2:
                self.submit()
            case 3 | 4 | 5 if ids:
                move(harness, dice.choice(ids), *self.pools(), priority=dice.choice((0, 3)))
            case 6 if ids:
                harness.operate(dice.choice((Cancel, Kill, Pause, Resume)), dice.choice(ids))
            case 7:
                harness.advance(dice.choice((1, 2000)))
            case 8 | 9 | 10 if active:
                self.run(dice.choice(active))
            case _:
                settle(harness)

    def submit(self) -> None:
        dice, harness = self.dice, self.harness
        target, scope = dice.choice((SERVICE, exclusive("x"))), dice.choice(("", "", "s"))
        pools = self.pools()
        flow = FlowControl(scope, pools=pools) if scope or pools else None
        id = harness.new_id(0 if scope or target.key else dice.randrange(3))
        harness.invoke(
            target, id=id, flow=flow, execute_at_ms=dice.choice((0, 0, harness.now_ms + 1500))
        )
        self.ids.append(id)

    def run(self, id: InvocationId) -> None:
        harness, now_ms = self.harness, self.harness.now_ms
        match self.dice.randrange(6):
            case 0:
                number = self.dice.randint(1, 10**6)
                harness.effects(id, sleep(number, now_ms + 1000))
                harness.suspend(id, number)
            case 1 if harness.started(id).spec.flow is not None:
                harness.effects(id, BackOff(now_ms + 2000, 1, 1))
            case 2 | 3:
                if self.dice.random() < 0.3:
                    harness.effects(id, LeavePools())
                harness.effects(id, SwitchPools(self.pools(), 3, 0, self.dice.randrange(2)))
            case _:
                harness.fail(id, 500, "done")


def play(seed: int) -> None:
    history = History(seed)
    for _ in range(150):
        history.step()
    for id in history.ids:
        history.harness.operate(Kill, id)
    settle(history.harness)
    check_empty(history.harness)
    assert not any(each.store.locks.scan(b"", 1) for each in history.harness.partitions)


@pytest.mark.parametrize("seed", range(3))
def test_random_moves_lose_no_slot(seed: int) -> None:
    play(seed)


@pytest.mark.long
def test_many_random_moves_lose_no_slot() -> None:
    for seed in range(3, 100):
        play(seed)
