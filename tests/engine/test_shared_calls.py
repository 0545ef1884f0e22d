"""Calls that share an invocation are deduplicated and accounted for like plain calls."""

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.coalesced_calls import BATCH, JOIN, LAST, REPLACE, joining, make, submit
from tests.engine.engine_harness import PIN, EngineHarness

from perdure.core.ids import partition_of
from perdure.engine.commands.actions import Accepted, CallDecided, Existing, Rejected
from perdure.engine.commands.apply_version import ACCOUNTED_CALLS, VERSIONS
from perdure.engine.commands.commands import (
    Cancel,
    ClaimKey,
    Effects,
    Purge,
    RaiseApplyVersion,
    SignalOnce,
)
from perdure.engine.invocations.shared_calls import is_superseded
from perdure.engine.outcomes import CANCELED
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.pools import home_key
from perdure.engine.tables.ruleset import Rule
from perdure.engine.tables.table_rows import TableId
from perdure.node.ingress.awakeables import make_signal

SHARED = [JOIN, replace(BATCH, repeatable_ms=e.DAY_MS), replace(LAST, repeatable_ms=e.DAY_MS)]


def upgraded(partition_count: int = 1) -> EngineHarness:
    harness = EngineHarness(partition_count)
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(ACCOUNTED_CALLS, VERSIONS[ACCOUNTED_CALLS]), partition)
    return harness


def check_nothing_is_left(harness: EngineHarness) -> None:
    for _ in range(3):
        harness.advance(e.DAY_MS)
    tables = {TableId(key[0]) for each in harness.partitions for key in each.tables()}
    assert tables <= {TableId.META, TableId.BOOK, TableId.SEQUENCES, TableId.STATISTICS}
    harness.check()


@pytest.mark.parametrize("options", SHARED)
def test_call_is_remembered_until_the_retention_ends(options: CoalescingOptions) -> None:
    harness = upgraded()
    first, second = make(harness, b"1", options), make(harness, b"2", options)
    submit(harness, first)
    submit(harness, second)
    harness.advance(3 * e.DAY_MS)
    harness.end(first.id, e.output())
    harness.advance(e.DAY_MS - 1)
    repeat = submit(harness, second)
    assert isinstance(repeat, Existing) and repeat.result and repeat.invocation == first.id
    harness.advance(1)
    assert isinstance(submit(harness, second), Accepted)
    harness.advance(60_000)
    harness.end(second.id, e.output())
    check_nothing_is_left(harness)


@pytest.mark.parametrize("options", SHARED)
@pytest.mark.parametrize("has_started", [False, True])
def test_removing_an_invocation_frees_its_calls(
    options: CoalescingOptions, has_started: bool
) -> None:
    harness = upgraded()
    first = replace(make(harness, b"1", options), execute_at_ms=harness.now_ms + 1)
    second = make(harness, b"2", options)
    submit(harness, first)
    submit(harness, second)
    if has_started:
        harness.advance(60_000)
        harness.end(first.id, e.output())
    harness.operate(Purge if has_started else Cancel, first.id)
    for call in (first, second):  # the second doesn't mistake the new invocation for its own
        assert isinstance(submit(harness, call), Accepted)
    harness.advance(60_000)
    harness.end(first.id, e.output())
    check_nothing_is_left(harness)


def test_duplicate_command_is_recognized_without_retention() -> None:
    harness = upgraded()
    calls = [replace(make(harness, b"1", JOIN), completion_retention_ms=0) for _ in range(2)]
    for call in calls:
        submit(harness, call)
    harness.end(calls[0].id, e.output())
    assert all(isinstance(submit(harness, call), Existing) for call in calls)


def test_pool_cannot_reject_an_invocation_that_a_handler_has_joined() -> None:
    harness, flow = upgraded(2), FlowControl("", pools=("@a",))
    harness.set_rules(**{"@a": Rule(1, queue=1)})
    number = 1 - partition_of(home_key("@a"), 2)
    others = [harness.invoke(flow=flow), harness.invoke(flow=flow)]
    caller = harness.invoke(id=harness.new_id(number))
    harness.deliver_messages()
    call = replace(make(harness, b"1", JOIN, number), flow=flow)
    submit(harness, call)
    join = joining(e.call(2, harness.new_id(number), e.SERVICE, b"2"), JOIN)
    harness.propose(
        Effects(caller, harness.session(caller), PIN, [join]), harness.partitions[number]
    )
    assert CallDecided(call.id, None) in harness.take_actions(number)
    harness.deliver_messages()
    for id in (*others, call.id):
        harness.end(id, e.output(b"done"))
    assert harness.last(caller) == "value done"
    harness.end(caller, e.output())
    check_nothing_is_left(harness)


def test_newer_call_supersedes_a_replacing_call_even_after_it_is_purged() -> None:
    harness = upgraded()
    old, new = make(harness, b"1", REPLACE), make(harness, b"2", JOIN)
    submit(harness, old)
    harness.fail(old.id, 500, "down")
    store, row = harness.partitions[0].store, harness.row(old.id)
    assert row is not None and not is_superseded(store, old.id, row.spec)
    submit(harness, new)
    harness.end(new.id, e.output())
    harness.operate(Purge, new.id)
    assert is_superseded(store, old.id, row.spec)
    check_nothing_is_left(harness)


def test_repeats_of_a_call_that_was_replaced_before_it_started_replace_nothing() -> None:
    harness = upgraded()
    old, joiner, new = (
        replace(make(harness, b"1", options), execute_at_ms=harness.now_ms + 1)
        for options in (REPLACE, JOIN, REPLACE)
    )
    for call in (old, joiner, new):
        submit(harness, call)
    harness.advance(e.DAY_MS - 1)
    assert all(submit(harness, call).result == CANCELED for call in (old, joiner))
    harness.end(new.id, e.output())
    check_nothing_is_left(harness)


def test_rejected_call_supersedes_nothing() -> None:
    harness = upgraded()
    harness.set_rules(**{"@a": Rule(0, queue=0)})
    old = make(harness, b"1", REPLACE)
    submit(harness, old)
    harness.fail(old.id, 500, "down")
    new = replace(make(harness, b"2", REPLACE), flow=FlowControl("", pools=("@a",)))
    assert isinstance(harness.propose(new, harness.partitions[0]), Rejected)
    assert not is_superseded(harness.partitions[0].store, old.id, harness.row(old.id).spec)
    check_nothing_is_left(harness)


def test_claim_lasts_as_long_as_its_call() -> None:
    harness = upgraded(2)
    home, key, other = harness.partitions[0], harness.new_id(0), harness.new_id(0)
    call = make(harness, b"1", JOIN, 1)
    claim = ClaimKey(key, call.id, retention_ms=e.DAY_MS)
    assert harness.propose(claim, home).invocation == call.id
    # The call is in transit.
    assert harness.propose(ClaimKey(key, other, call.id), home).invocation == call.id
    submit(harness, call)
    harness.advance(3 * e.DAY_MS)
    assert harness.propose(ClaimKey(key, other), home).invocation == call.id
    harness.end(call.id, e.output())
    check_nothing_is_left(harness)


def test_signal_with_an_idempotency_key_is_delivered_once() -> None:
    harness = upgraded()
    id = harness.invoke()
    for key in (b"a", b"a", b"b"):
        harness.propose(SignalOnce(make_signal(id, "go", True, b""), key), harness.partitions[0])
    assert harness.journal(id).count("Signal(go)") == 2
    harness.end(id, e.output())
    check_nothing_is_left(harness)
