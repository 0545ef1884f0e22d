"""Calls that wait for several shared pools enter them in the present order."""

import pytest
from tests.engine.engine_harness import EngineHarness
from tests.engine.shared_pool_calls import check_empty, finish, running, submit

from perdure.engine.pools import ticket_renewal
from perdure.engine.tables.ruleset import Rule


def test_many_waiting_calls_follow_a_new_order(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ticket_renewal, "POOLS_PER_RECORD_MAX", 3)
    harness = EngineHarness(3)
    harness.set_rules(**{"@a": Rule(5, rank=1), "@b": Rule(1, rank=2)})
    old = submit(harness, *["@a @b"] * 12)
    assert len(running(harness, old)) == 1
    harness.set_rules(**{"@a": Rule(5, rank=2), "@b": Rule(1, rank=1)})
    new = submit(harness, *["@b @a"] * 3)
    while harness.advance(0):
        pass
    tickets = [
        (ticket, partition.store.invocations.get(id).spec.flow)
        for partition in harness.partitions
        for id, ticket in partition.store.pool_tickets.scan(b"", 100)
    ]
    waiting = [ticket.pools(flow) for ticket, flow in tickets if ticket.granted < 2]
    assert waiting == [("@b", "@a")] * 14
    while live := running(harness, old + new):
        finish(harness, (old + new)[live[0]])
    assert {harness.status(id) for id in old + new} == {"completed"}
    check_empty(harness)
