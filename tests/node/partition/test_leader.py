"""Tests when a leader's term begins and ends."""

import asyncio
from collections.abc import Callable
from functools import partial
from unittest.mock import Mock

import pytest
from tests.simulation.harness.environment.loop import SimLoop, run
from tests.simulation.harness.node import simulated_node
from tests.simulation.harness.node.simulated_node import HEALED, NodeLife, SimulatedNode

from perdure.cluster.log.segment_log import SYNC_DEFERRAL_MS_MAX
from perdure.core.errors import OutcomeUnknown, PartitionUnavailable, PerdureError, ReadOnly
from perdure.core.ids import make_invocation_id, partition_of
from perdure.core.limits import OUTBOX_ERA_COUNT, TIMERS_PER_RECORD_MAX
from perdure.engine.commands.actions import Existing, LeaderAnnounced, Outcome, Rejected
from perdure.engine.commands.commands import (
    AdoptRules,
    FireTimers,
    Invoke,
    Kill,
    TrimOutbox,
    encode_command,
)
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.outcomes import KILLED
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import (
    Completed,
    FlowControl,
    HandlerKind,
    Source,
    SourceKind,
    Target,
)
from perdure.engine.tables.keys import timer_key
from perdure.engine.tables.pools import home_key
from perdure.engine.tables.ruleset import Rule, rule_key
from perdure.engine.tables.timers import Outgoing, TimerKind, inbound_counter
from perdure.engine.tables.unique import OnConflict
from perdure.node.invoker.capacity.concurrency_limiter import ConcurrencyLimiter
from perdure.node.partition.leader import Leader
from perdure.node.runtime.interfaces import RuntimeOptions

_end_term = Leader._end_term


def _keep_announcement(self: Leader, error: PerdureError) -> None:
    announcement = self._announcement
    _end_term(self, error)
    self._announcement = announcement


@pytest.mark.parametrize("is_broken", [False, True])
def test_old_announcement_does_not_restart_leadership(
    monkeypatch: pytest.MonkeyPatch, is_broken: bool
) -> None:
    """A former leader applies its own announcement again as a follower (I-14).

    Without the rule it would lead again, but without a log.
    """
    if is_broken:
        monkeypatch.setattr(Leader, "_end_term", _keep_announcement)

    async def work(loop: SimLoop) -> bool:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        led = life.host.partitions[0]
        epoch = led.processor.store.applied_epoch
        assert led.leader.is_leading
        led.leader.step_down()
        led.leader.act([LeaderAnnounced(epoch, life.host.identity.incarnation)], TrimOutbox(0, 0))
        is_leading = led.leader.is_leading
        led.leader.step_down()
        await life.host.close()
        return is_leading

    assert run(1, work) is is_broken


def test_proposal_that_is_not_applied_when_the_term_ends_has_an_unknown_outcome() -> None:
    async def work(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        local, responses = life.host.partitions[0], []
        local.processor.pause()
        local.leader.propose(Kill(make_invocation_id(0, 1)), 0, responses.append, responses.append)
        await asyncio.sleep(1)
        last_lsn = local.processor.next_lsn - 1
        assert local.processor.store.applied_lsn < last_lsn
        local.leader.step_down()
        local.processor.resume()
        assert local.processor.store.applied_lsn == last_lsn
        await life.host.close()
        assert [type(each) for each in responses] == [OutcomeUnknown]

    run(1, work)


@pytest.mark.parametrize("stop", [Leader.step_down, Leader.stop_accepting])
def test_inbound_message_is_rejected_after_a_term_and_during_a_handover(
    stop: Callable[[Leader], None],
) -> None:
    message = Outgoing(0, encode_command(Kill(make_invocation_id(0, 1))))

    async def work(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        local = life.host.partitions[0]
        assert local.leader.receive(1, 1, message) == 0
        await asyncio.sleep(1)
        stop(local.leader)
        for sequence in (1, 2, 3):  # a duplicate, the next message, and one after a gap
            with pytest.raises(PartitionUnavailable):
                local.leader.receive(1, sequence, message)
        await asyncio.sleep(1)
        assert local.processor.store.sequences.get(inbound_counter(1)) == 1
        await life.host.close()

    run(1, work)


def test_repeated_message_is_acknowledged_but_not_appended_again() -> None:
    """The source keeps a message, and sends it again, until it receives an acknowledgement."""
    message = Outgoing(0, encode_command(Kill(make_invocation_id(0, 1))))

    async def work(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        local, acknowledged = life.host.partitions[0], []
        local.leader._route_applied = lambda *ack: acknowledged.append(ack)
        await asyncio.sleep(1)
        before = local.processor.store.applied_lsn

        local.processor.pause()
        assert [local.leader.receive(1, 1, message) for _ in range(2)] == [0, 0]
        await asyncio.sleep(1)
        assert acknowledged == [], "the message hasn't been applied yet"
        local.processor.resume()
        await asyncio.sleep(1)
        assert acknowledged == [(0, 1, 1)]

        assert local.leader.receive(1, 1, message) == 0
        await asyncio.sleep(1)
        assert acknowledged == [(0, 1, 1)] * 2
        assert local.processor.store.applied_lsn == before + 1
        await life.host.close()

    run(1, work)


def test_only_the_leader_skips_lost_messages() -> None:
    """Each gap ends in a new era, which shows that the source has lost records."""

    async def work(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        local = life.host.partitions[0]
        sequences = local.processor.store.sequences
        local.leader.skip_messages(1, OUTBOX_ERA_COUNT)
        await asyncio.sleep(1)
        assert sequences.get(inbound_counter(1)) == OUTBOX_ERA_COUNT
        local.leader.step_down()
        local.leader.skip_messages(1, 2 * OUTBOX_ERA_COUNT)
        await asyncio.sleep(1)
        assert sequences.get(inbound_counter(1)) == OUTBOX_ERA_COUNT
        await life.host.close()

    run(1, work)


def test_gap_that_no_data_loss_explains_is_not_skipped() -> None:
    """Applying such a skip would violate I-17, on every replica and again after each restart."""
    message = Outgoing(0, encode_command(Kill(make_invocation_id(0, 1))))

    async def work(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        local = life.host.partitions[0]
        local.leader.skip_messages(1, 5)
        assert local.leader.receive(1, 6, message) == 1  # the first message is still expected
        assert local.leader.receive(1, 1, message) == 0
        await asyncio.sleep(1)
        assert local.processor.store.sequences.get(inbound_counter(1)) == 1
        await life.host.close()

    run(1, work)


def test_other_callers_get_the_result_after_one_stops_waiting() -> None:
    id = make_invocation_id(0, 1)
    target, source = Target("Worker", "go", None, HandlerKind.SERVICE), Source(SourceKind.INGRESS)
    call = Invoke(id, target, source, None, 0, None, 0, 0, input_entry([], b"[]"))

    async def work(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        leader, impatient, patient = life.host.partitions[0].leader, [], []
        leader.invoker.stop()  # so that only the kill ends the invocation
        leader.propose(call, 0, _ignore)
        await asyncio.sleep(1)
        stop_waiting = leader.wait(id, impatient.append)
        leader.wait(id, patient.append)
        stop_waiting()
        leader.propose(Kill(id), 0, _ignore)
        await asyncio.sleep(1)
        assert (impatient, patient) == ([], [KILLED])
        await life.host.close()

    run(1, work)


def test_read_only_leader_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """One invocation is ready to run, and another one becomes due. Both wait for the next start."""
    ids = [make_invocation_id(0, number) for number in (1, 2)]
    target, source = Target("Worker", "go", None, HandlerKind.SERVICE), Source(SourceKind.INGRESS)
    entry = input_entry([], b'[["run"]]')

    async def work(loop: SimLoop) -> None:
        node = SimulatedNode(1)
        life = NodeLife(node, HEALED, loop)
        await life.boot()
        leader, accepted = life.host.partitions[0].leader, asyncio.Event()
        leader.invoker.stop()
        for id, at_ms in zip(ids, (0, life.clock.now_ms() + 5_000), strict=True):
            call = Invoke(id, target, source, None, at_ms, None, 3_600_000, 0, entry)
            leader.propose(call, 0, lambda _: accepted.set())
        await accepted.wait()
        await life.host.close()

        with monkeypatch.context() as patched:
            read_only = partial(RuntimeOptions, is_read_only=True)
            patched.setattr(simulated_node, "RuntimeOptions", read_only)
            life = NodeLife(node, HEALED, loop)
            await life.boot()
        local = life.host.partitions[0]
        lsn = local.processor.store.applied_lsn
        life.host.on_catalogue_change()
        await asyncio.sleep(10)
        assert local.leader.is_leading and local.processor.store.applied_lsn == lsn
        assert local.leader.invoker.load == (0, 0)
        with pytest.raises(ReadOnly):
            local.leader.propose(Kill(ids[0]), 0, lambda _: None)
        await life.host.close()

        life = NodeLife(node, HEALED, loop)
        await life.boot()
        await asyncio.sleep(10)
        invocations = life.host.partitions[0].processor.store.invocations
        assert [type(invocations.get(id)) for id in ids] == [Completed, Completed]
        await life.host.close()

    run(1, work)


@pytest.mark.parametrize(
    ("earlier_calls", "is_awaited", "is_deferred"),
    [(0, True, False), (1, True, False), (2, True, True), (2, False, False)],
)
def test_only_an_awaited_call_behind_a_queue_defers_its_sync(
    earlier_calls: int, is_awaited: bool, is_deferred: bool
) -> None:
    target = Target("Counter", "add", "hot", HandlerKind.EXCLUSIVE)
    source, entry = Source(SourceKind.INGRESS), input_entry([], b"[]")

    async def work(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        leader = life.host.partitions[0].leader
        leader.invoker.stop()  # so that the first call keeps the lock
        for number in range(earlier_calls + 1):
            await asyncio.sleep(1)
            id, accepted = make_invocation_id(0, number + 1), loop.create_future()
            call = Invoke(id, target, source, None, 0, None, 0, 0, entry)
            began = loop.time()
            life.host.gateway.propose(call, 0, accepted.set_result, _ignore, is_awaited=is_awaited)
            await accepted
        assert (loop.time() - began > 0.9 * SYNC_DEFERRAL_MS_MAX / 1000) == is_deferred
        await life.host.close()

    run(1, work)


def test_client_learns_that_its_undecided_call_was_killed() -> None:
    """The shared pool that may refuse the call is in another partition, and hasn't answered."""
    rule = Rule(1, queue=1)

    async def work(loop: SimLoop) -> list[Outcome]:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        partitions, outcomes = life.host.partitions, list[Outcome]()
        home = partition_of(home_key("@a"), len(partitions))
        number = (home + 1) % len(partitions)
        leader, key = partitions[number].leader, number * ((1 << 64) // len(partitions)) + 1
        id = make_invocation_id(key, 1)
        call = Invoke(
            id,
            Target("S", "go", None, HandlerKind.SERVICE),
            Source(SourceKind.INGRESS),
            None,
            0,
            None,
            0,
            0,
            b"",
            FlowControl("", pools=("@a",)),
        )
        leader.propose(AdoptRules(9, ((rule_key("@a"), rule),), ()), key, _ignore)
        leader.propose(call, key, outcomes.append)
        leader.propose(Kill(id), key, _ignore)
        await asyncio.sleep(1)
        await life.host.close()
        return outcomes

    assert run(1, work) == [Existing(0, KILLED, 0, is_repeat=True)]


def test_client_that_joins_an_undecided_call_is_rejected_with_it() -> None:
    async def work(loop: SimLoop) -> list[Outcome]:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        partitions, outcomes = life.host.partitions, list[Outcome]()
        rules = AdoptRules(9, ((rule_key("@a"), Rule(0, queue=0)),), ())
        for partition in partitions:
            partition.leader.propose(rules, 0, _ignore)
        number = (partition_of(home_key("@a"), len(partitions)) + 1) % len(partitions)
        key = number * ((1 << 64) // len(partitions)) + 1
        target, source = Target("S", "go", None, HandlerKind.SERVICE), Source(SourceKind.INGRESS)
        flow = FlowControl("", pools=("@a",))
        options = CoalescingOptions(b"key", 0, 0, 0, on_conflict=OnConflict.JOIN)
        await asyncio.sleep(0.1)
        for uuid in (1, 2, 2):
            id = make_invocation_id(key, uuid)
            call = Invoke(id, target, source, None, 0, None, 0, 0, b"", flow, options)
            partitions[number].leader.propose(call, key, outcomes.append)
        await asyncio.sleep(1)
        await life.host.close()
        return outcomes

    assert run(1, work) == [Rejected("@a", "@a", 0)] * 3


def _ignore(outcome: Outcome) -> None:
    """The test doesn't need it."""


def test_timers_that_wait_for_room_are_reported_until_they_have_fired(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ids = [make_invocation_id(0, number) for number in range(1, 151)]
    target, source = Target("Worker", "go", None, HandlerKind.SERVICE), Source(SourceKind.INGRESS)
    entry = input_entry([], b"[]")

    async def work(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        local, due_ms = life.host.partitions[0], life.clock.now_ms() + 5_000
        leader = local.leader
        for id in ids:
            call = Invoke(id, target, source, None, due_ms, None, 3_600_000, 0, entry)
            leader.propose(call, 0, lambda _: None)
        await asyncio.sleep(4)
        assert (leader.statistics().overdue_timers, leader.statistics().timer_delay_ms) == (0, 0)

        for name in ("can_start", "_has_capacity"):  # the service is busy
            monkeypatch.setattr(ConcurrencyLimiter, name, lambda _: False)
        await asyncio.sleep(3)
        statistics, late_ms = leader.statistics(), life.clock.now_ms() - due_ms
        assert statistics.invoker.held_back + statistics.invoker.queued == TIMERS_PER_RECORD_MAX
        assert statistics.overdue_timers == len(ids) - TIMERS_PER_RECORD_MAX
        assert statistics.timer_delay_ms == late_ms
        assert leader.timers.count_waiting() == {"Worker": statistics.overdue_timers}
        assert dict(leader.timers.longest_waits()) == {"Worker/go": late_ms}

        monkeypatch.undo()
        await asyncio.sleep(2)
        assert {type(local.processor.store.invocations.get(id)) for id in ids} == {Completed}
        assert (leader.statistics().overdue_timers, leader.statistics().timer_delay_ms) == (0, 0)
        assert not dict(leader.timers.longest_waits())
        await life.host.close()

    run(1, work)


def test_rows_are_prefetched_while_their_records_are_synced() -> None:
    target = Target("Service", "handler", None, HandlerKind.SERVICE)
    source, entry = Source(SourceKind.INGRESS), input_entry([], b"")
    call, message = (
        Invoke(make_invocation_id(0, number), target, source, None, 0, None, 0, 0, entry)
        for number in (1, 2)
    )
    timers = FireTimers([timer_key(1, TimerKind.EXPIRE_COMPLETION, call.id, 0)])

    async def work(loop: SimLoop) -> None:
        life = NodeLife(SimulatedNode(1), HEALED, loop)
        await life.boot()
        local = life.host.partitions[0]
        local.processor.store.kv_store.can_prefetch = True
        prefetch = local.processor.prefetch = Mock(wraps=local.processor.prefetch)
        applied_lsn = local.processor.store.applied_lsn
        local.leader.propose(call, 0, _ignore)
        local.leader.receive(1, 1, Outgoing(0, encode_command(message)))
        local.leader._fire(timers.keys, lambda: None)
        assert [each.args[0] for each in prefetch.mock_calls] == [call, message, timers]
        assert local.processor.store.applied_lsn == applied_lsn
        await life.host.close()

    run(1, work)
