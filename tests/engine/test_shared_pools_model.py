"""Walks through everything that can happen to members of shared pools, on the real engine.

Each message between the partitions arrives in a step of its own. After each step, no more may run
than the rules allow. From each state, all invocations must be able to end, and nothing may be left.
The same walk without one of the protocol's rules has to find a fault.
"""

from collections.abc import Callable
from unittest.mock import patch

import msgspec
import pytest
from tests.engine.engine_harness import PIN, EngineHarness
from tests.engine.entries import SERVICE
from tests.engine.pool_checks import copy_group
from tests.engine.shared_pool_checks import check_shared_pools, usage_of

from perdure.core.ids import InvocationId
from perdure.core.invariant import InvariantViolation
from perdure.engine import ruleset as engine_book
from perdure.engine import state_machine
from perdure.engine.apply_context import ApplyContext
from perdure.engine.commands.commands import (
    AdoptRules,
    Effects,
    Kill,
    Resume,
    Signal,
    TrimOutbox,
    decode_command,
)
from perdure.engine.commands.effects import Fail, Suspend
from perdure.engine.commands.pool_commands import AcquireSlot, ReleaseSlot, SlotDecision
from perdure.engine.pools import shared_pools
from perdure.engine.pools.queue import PoolTree
from perdure.engine.pools.rules import limit_of
from perdure.engine.state_machine import Origin
from perdure.engine.tables.futures import Combinator, Future
from perdure.engine.tables.invocations import Failure, FlowControl, Invoked
from perdure.engine.tables.keys import split_outbox_key
from perdure.engine.tables.pools import is_pool
from perdure.engine.tables.ruleset import Rule, rule_key
from perdure.proto import service_pb2 as pb

Step = Callable[["Walk"], object]
CASES: dict[str, tuple[dict[str, Rule | int | None], list[str], int]] = {
    "two in one pool": ({"@a": 1}, ["@a", "@a"], 9),
    "three in one pool": ({"@a": 1}, ["@a", "@a", "@a"], 6),
    "two pools": ({"@a": 1, "@b": 1}, ["@a @b", "@b"], 7),
    "no queue": ({"@a": Rule(1, queue=0)}, ["@a", "@a"], 6),
}
# Here, the order of the pools also changes, in each partition at another time.
REORDERED = {
    "another order": (
        {"@a": Rule(1, rank=1), "@b": Rule(1, rank=2)},
        {"@a": Rule(1, rank=2), "@b": Rule(1, rank=1)},
    )
}
CASES["another order"] = (REORDERED["another order"][0], ["@a @b", "@a @b"], 8)
_LATER = Suspend(Future(int(Combinator.UNKNOWN), (), (17,), (), ()), 1)
_END = Fail(Failure(500, "done"))


class Walk(EngineHarness):
    """Two partitions, between which messages wait until ``deliver_one``."""

    def deliver_messages(self) -> int:
        return 0

    def deliver_one(self, number: int) -> None:
        """Delivers the oldest message of a partition."""
        source = self.partitions[number]
        ((key, message),) = source.store.outbox.scan(b"", 1)
        target, sequence = split_outbox_key(key)
        origin = Origin(number, sequence)
        self.propose(decode_command(message.payload), self.partitions[target], origin)
        self.propose(TrimOutbox(target, sequence), source)

    def deliver_all(self) -> None:
        while found := [each for each in self.partitions if each.store.outbox.scan(b"", 1)]:
            self.deliver_one(found[0].number)

    def fork(self) -> "Walk":
        """Returns a copy that shares the rows, which never change."""
        copy = Walk(2, self.now_ms, self.serial)
        for old, new in zip(self.partitions, copy.partitions, strict=True):
            memory = new.store.active
            memory.unindexed = dict(old.store.active.unindexed)
            memory.rows = [dict(rows) for rows in old.store.active.rows]
            memory.groups = [
                {key: copy_group(group) for key, group in groups.items()}
                for groups in old.store.active.groups
            ]
            new.store.applied_lsn, new.store.applied_epoch = old.store.applied_lsn, 1
            new.store.time_ms = old.store.time_ms
            new.store.ruleset.load()
        return copy


def _state(walk: Walk, ids: list[InvocationId]) -> object:
    """Returns what matters for the future. Of tickets, only their order does."""
    numbers: dict[InvocationId, set[int]] = {id: {0} for id in ids}
    messages = [
        [decode_command(message.payload) for _, message in each.store.outbox.scan(b"", 99)]
        for each in walk.partitions
    ]
    tickets = [walk.partition_for(id).store.pool_tickets.get(id) for id in ids]
    members = [row for each in walk.partitions for row in each.store.pool_members.scan(b"", 99)]
    for batch in messages:
        for each in batch:
            if isinstance(each, AcquireSlot | ReleaseSlot | SlotDecision):
                numbers[each.id].add(each.ticket)
    for id, ticket in zip(ids, tickets, strict=True):
        numbers[id].add(ticket.number if ticket is not None else 0)
    for key, member in members:
        numbers[InvocationId(key[-24:])].add(member.ticket)
    ranks = {id: {n: rank for rank, n in enumerate(sorted(found))} for id, found in numbers.items()}

    def rank(id: InvocationId, number: int) -> int:
        return ranks[id][number]

    sent = [
        [
            msgspec.structs.replace(each, ticket=rank(each.id, each.ticket))
            for each in batch
            if isinstance(each, AcquireSlot | ReleaseSlot | SlotDecision)
        ]
        for batch in messages
    ]
    held = [
        ticket and (rank(id, ticket.number), ticket.granted, ticket.may_reject, ticket.order)
        for id, ticket in zip(ids, tickets, strict=True)
    ]
    queued = sorted(
        (member.line, member.position, key, rank(InvocationId(key[-24:]), member.ticket))
        for key, member in members
    )
    order = [(line, key, ticket, position > 0) for line, position, key, ticket in queued]
    ranks_known = [each.store.ruleset.ranks for each in walk.partitions]
    return repr(([walk.status(id) for id in ids], sent, held, order, ranks_known))


def _steps(walk: Walk, id: InvocationId, pools: str) -> list[Step]:
    """Returns what can happen to an invocation now."""
    match walk.status(id):
        case "free":
            flow = FlowControl("", pools=tuple(pools.split()))
            return [lambda it: it.submit(SERVICE, id, flow=flow)]
        case "invoked":
            return [
                lambda it: it.effects(id, _LATER),
                lambda it: it.effects(id, _END),
                lambda it: it.operate(Kill, id),
            ]
        case "suspended":
            return [lambda it: _wake(it, id), lambda it: it.operate(Kill, id)]
        case "completed":
            return []
        case _:
            return [lambda it: it.operate(Kill, id)]


def _wake(walk: Walk, id: InvocationId) -> None:
    payload = pb.NotificationMessage(signal_idx=17).SerializeToString()
    walk.propose(Signal(id, 17, "", payload, False), walk.partition_for(id))


def _reorder(walk: Walk, name: str, number: int) -> None:
    """Has a partition adopt the other order of the pools."""
    partition, (_, rules) = walk.partitions[number], REORDERED[name]
    rows = tuple((rule_key(pattern), rule) for pattern, rule in rules.items())
    walk.propose(AdoptRules(2, rows, ()), partition)
    walk.scan_pools(partition)


def _reorder_steps(walk: Walk, name: str) -> list[Step]:
    if name not in REORDERED:
        return []
    waiting = [each.number for each in walk.partitions if each.store.ruleset.version < 2]
    return [lambda it, number=number: _reorder(it, name, number) for number in waiting]


def explore(name: str) -> int:
    """Visits all states that the steps of a case reach. Returns their number."""
    rules, calls, depth = CASES[name]
    start = Walk(2)
    start.set_rules(**rules)
    ids = [start.new_id(number % 2) for number, _ in enumerate(calls)]
    seen, states = set[object](), [start]
    for _ in range(depth):
        following: list[Walk] = []
        for state in states:
            steps = [
                step
                for id, call in zip(ids, calls, strict=True)
                for step in _steps(state, id, call)
            ]
            steps += [
                lambda it, number=each.number: it.deliver_one(number)
                for each in state.partitions
                if each.store.outbox.scan(b"", 1)
            ]
            steps += _reorder_steps(state, name)
            for step in steps:
                walk = state.fork()
                step(walk)
                _check_limits(walk)
                found = _state(walk, ids)
                if found not in seen:
                    seen.add(found)
                    last = walk.fork()
                    for reorder in _reorder_steps(last, name):
                        reorder(last)
                    _drain(last, ids)
                    following.append(walk)
        states = following
    return len(seen)


def _check_limits(walk: Walk) -> None:
    ruleset = walk.partitions[0].store.ruleset
    for pool, count in usage_of(walk).items():
        limit = limit_of(ruleset, pool)
        assert limit is None or count <= limit, (pool, count)


def _drain(walk: Walk, ids: list[InvocationId]) -> None:
    """Ends all invocations, which leaves nothing behind."""
    walk.deliver_all()
    check_shared_pools(walk)
    rounds_left = 3 * len(ids)
    while left := [id for id in ids if walk.status(id) not in ("free", "completed")]:
        assert rounds_left, [walk.status(id) for id in left]
        rounds_left -= 1
        for id in left:
            if isinstance(row := walk.row(id), Invoked):
                walk.propose(Effects(id, row.session, PIN, [_END]), walk.partition_for(id))
            elif walk.status(id) == "suspended":
                walk.operate(Resume, id)
        walk.deliver_all()
        _check_limits(walk)
    for partition in walk.partitions:
        store = partition.store
        assert not store.pool_members.scan(b"", 9)
        assert not store.pool_turns.scan(b"", 9)
        assert not store.pool_tickets.scan(b"", 9)
        assert not [key for key, row in store.pools.scan(b"", 9) if is_pool(key) and row.usage]


@pytest.mark.long
@pytest.mark.parametrize("name", CASES)
def test_all_states_are_sound(name: str) -> None:
    assert explore(name) > 50


def _ignore(*_: object) -> None:
    pass


_APPLY_ANSWER = state_machine.apply_slot_decision


def _any_ticket(context: ApplyContext, command: SlotDecision) -> None:
    ticket = context.store.pool_tickets.get(command.id)
    if ticket is not None and context.store.invocations.get(command.id) is not None:
        command = msgspec.structs.replace(command, ticket=ticket.number)
    _APPLY_ANSWER(context, command)


def _only_granted(context: ApplyContext, target: InvocationId, flow: FlowControl) -> None:
    ticket = context.store.pool_tickets.get(target)
    assert ticket is not None
    context.store.pool_tickets.delete(target)
    for pool in ticket.pools(flow)[: ticket.granted]:
        context.send_by_key(shared_pools.home_key(pool), ReleaseSlot(target, ticket.number, pool))


MUTANTS: dict[str, tuple[object, str, object]] = {
    "an answer counts for its ticket only": (state_machine, "apply_slot_decision", _any_ticket),
    "requests without an answer are withdrawn": (
        ApplyContext,
        "leave_shared_pools",
        _only_granted,
    ),
    "waiting ones follow a new order": (engine_book, "on_order_changed", _ignore),
    "released places are given to others": (PoolTree, "give_back", _ignore),
    "those who leave the queue are taken out": (PoolTree, "dequeue", _ignore),
}


@pytest.mark.long
@pytest.mark.parametrize("rule", MUTANTS)
def test_each_rule_is_needed(rule: str) -> None:
    place, name, mutant = MUTANTS[rule]
    with (
        patch.object(place, name, mutant),
        pytest.raises((AssertionError, InvariantViolation, KeyError, StopIteration)),
    ):
        for case in CASES:
            explore(case)
