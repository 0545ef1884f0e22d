"""One partition loses its last records. Messages are delivered again, and all calls end."""

import random

import pytest
from msgspec.structs import replace
from tests.engine.engine_harness import EngineHarness, invoked, outgoing_count
from tests.engine.entries import DAY_MS, OTHER, SERVICE, call, output, send
from tests.engine.lossy_partitions import LossyWorld
from tests.engine.shared_pool_checks import check_shared_pools

from perdure.core.ids import InvocationId
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import OUTBOX_ERA_COUNT
from perdure.engine.commands.apply_version import SHARED_POOLS
from perdure.engine.commands.commands import (
    DataLoss,
    RaiseApplyVersion,
    RequestResults,
    Restart,
    SkipMessages,
    TrimOutbox,
)
from perdure.engine.commands.effects import BackOff
from perdure.engine.data_loss_recovery import LOST, may_skip, partitions_to_query
from perdure.engine.pools import ticket_renewal
from perdure.engine.state_machine import Origin
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import Failure, FlowControl, HandlerKind, Target
from perdure.engine.tables.timers import inbound_counter, outbox_counter
from perdure.proto import service_pb2 as pb

RUN = Target("Flow", "run", "k", HandlerKind.WORKFLOW_RUN)


def length(harness: EngineHarness, number: int) -> int:
    return len(harness.partitions[number].log)


def test_new_messages_after_loss_are_applied() -> None:
    harness = LossyWorld()
    caller = harness.invoke(id=harness.new_id(0))
    before = length(harness, 0)
    lost = harness.new_id(1)
    harness.effects(caller, call(2, lost, OTHER))
    assert harness.status(lost) == "invoked"
    harness.lose(0, before)
    child = harness.new_id(1)
    harness.effects(caller, call(2, child, OTHER))
    assert harness.status(child) == "invoked"
    # Both calls have a result, and the first one counts.
    harness.end(lost, output(b"first"))
    harness.end(child, output(b"second"))
    assert harness.last(caller) == "value first"
    assert harness.journal(caller).count("CallCompletion(2)") == 1
    assert all(outgoing_count(partition) == 0 for partition in harness.partitions)
    harness.check()


def test_partition_skips_lost_messages() -> None:
    harness = LossyWorld()
    before = length(harness, 1)
    callers = [harness.invoke(id=harness.new_id(0)) for _ in range(3)]
    for caller in callers[:2]:
        harness.effects(caller, call(2, harness.new_id(1), OTHER))
    harness.lose(1, before)
    child = harness.new_id(1)
    harness.effects(callers[2], call(2, child, OTHER))
    assert harness.status(child) == "invoked"
    harness.check()


def test_lost_call_is_created_again() -> None:
    harness = LossyWorld()
    before = length(harness, 1)
    caller, child = harness.invoke(id=harness.new_id(0)), harness.new_id(1)
    harness.effects(caller, call(2, child, OTHER, b"in"))
    harness.suspend(caller, 2, delivered=3)
    harness.lose(1, before)
    assert harness.status(child) == "free"
    harness.ask()
    assert harness.status(child) == "invoked"
    harness.end(child, output(b"out"))
    assert harness.status(caller) == "invoked"
    assert harness.last(caller) == "value out"
    harness.check()


@pytest.mark.parametrize("is_kept", [True, False])
def test_lost_result_is_sent_again(is_kept: bool) -> None:
    harness = LossyWorld()
    caller, child = harness.invoke(id=harness.new_id(0)), harness.new_id(1)
    retention = (1_000, 0) if is_kept else (0, 0)
    harness.effects(caller, call(2, child, OTHER, retention=retention))
    before = length(harness, 0)
    harness.end(child, output(b"out"))
    assert harness.last(caller) == "value out"
    harness.lose(0, before)
    assert "CallCompletion(2)" not in harness.journal(caller)
    harness.ask()
    expected = "value out" if is_kept else f"failure {LOST.code} {LOST.message}"
    assert harness.last(caller) == expected
    harness.check()


def test_running_call_has_one_result_after_loss() -> None:
    harness = LossyWorld()
    caller, child = harness.invoke(id=harness.new_id(0)), harness.new_id(1)
    harness.effects(caller, call(2, child, OTHER))
    before = length(harness, 0)
    harness.invoke(id=harness.new_id(0))
    harness.lose(0, before)
    harness.ask()
    assert "CallCompletion(2)" not in harness.journal(caller)
    harness.end(child, output(b"out"))
    assert harness.journal(caller).count("CallCompletion(2)") == 1
    harness.check()


@pytest.mark.parametrize(("loser", "lost"), [(0, 0), (1, 0), (1, 1), (1, 2)])
def test_gathered_calls_go_on_after_loss(loser: int, lost: int) -> None:
    """Partition 1 has the run. It loses nothing that matters, or the last calls."""
    harness, gather = LossyWorld(), CoalescingOptions(b"group", quiet_ms=0, wait_ms=1_000, count=9)
    callers = [harness.invoke(id=harness.new_id(0)) for _ in range(2)]
    lengths = []
    for caller in callers:
        lengths.append(length(harness, 1))
        joining = call(2, harness.new_id(1), OTHER, b"1")
        assert joining.call is not None
        joining = replace(joining, call=replace(joining.call, coalescing=gather))
        harness.effects(caller, joining)
    lengths.append(length(harness, 1))
    harness.lose(loser, lengths[2 - lost] if loser else length(harness, 0))
    harness.ask()
    harness.advance(1_000)
    ((run, _),) = invoked(harness, 1)
    _, entry = harness.entries(run)[0]
    assert pb.InputCommandMessage.FromString(entry.payload).value.content == b"[1,1]"
    harness.end(run, output(b"out"))
    assert [harness.last(caller) for caller in callers] == ["value out"] * 2
    harness.check()


@pytest.mark.parametrize("loser", [0, 1])
@pytest.mark.parametrize("is_known", [True, False])
def test_sender_learns_an_id_after_loss(loser: int, is_known: bool) -> None:
    """The id of a gathered one-way call is lost with its record, or was only late."""
    harness, gather = LossyWorld(), CoalescingOptions(b"group", quiet_ms=0, wait_ms=1_000, count=9)
    caller, child = harness.invoke(id=harness.new_id(0)), harness.new_id(1)
    one_way = send(1, child, OTHER)
    assert one_way.call is not None
    call_info = replace(one_way.call, coalescing=gather)
    lengths = [length(harness, 0), length(harness, 1)]
    harness.effects(caller, replace(one_way, call=call_info))
    lengths[0] += 1  # the call itself is known
    run = harness.notification(caller, 2).invocation_id
    harness.lose(loser, length(harness, loser) if is_known else lengths[loser])
    harness.ask()
    assert harness.journal(caller).count("CallInvocationIdCompletion(1)") == 1
    assert harness.notification(caller, 2).invocation_id == run
    harness.check()


def test_copied_calls_are_not_requested_again() -> None:
    harness = LossyWorld()
    old, child = harness.invoke(id=harness.new_id(0)), harness.new_id(1)
    harness.effects(old, call(2, child, OTHER))
    harness.end(child, output(b"out"))
    harness.end(old, output())
    fresh = harness.new_id(0)
    harness.propose(Restart(old, fresh, 1, None, DAY_MS, DAY_MS), harness.partition_for(old))
    harness.lose(1, length(harness, 1))
    harness.ask()
    assert harness.journal(fresh).count("CallCompletion(2)") == 1


def test_lost_response_of_second_workflow_run() -> None:
    harness = LossyWorld()
    flow = harness.invoke(RUN, id=harness.new_id(1))
    caller = harness.invoke(SERVICE, id=harness.new_id(0))
    source = harness.partitions[0]
    harness.effects(caller, call(2, flow, RUN))
    assert "already invoked" in harness.last(caller)
    # The record of the call remains, but its result is lost.
    answered = next(
        number for number, record in enumerate(source.log) if record.origin == Origin(1, 1)
    )
    harness.lose(0, answered)
    harness.ask()
    assert "already invoked" in harness.last(caller)
    harness.check()


def test_loss_starts_new_message_numbers_once() -> None:
    harness = LossyWorld()
    partition = harness.partitions[0]
    harness.propose(DataLoss(3), partition)
    harness.deliver_messages()
    sent = partition.store.sequences.get(outbox_counter(1))
    assert sent == 3 * OUTBOX_ERA_COUNT + 1
    harness.propose(DataLoss(3), partition)  # repeated by the next leader
    assert partition.store.sequences.get(outbox_counter(1)) == sent
    harness.propose(DataLoss(5), partition)
    assert partition.store.sequences.get(outbox_counter(1)) == 5 * OUTBOX_ERA_COUNT + 1
    harness.deliver_messages()
    assert harness.partitions[1].store.sequences.get(inbound_counter(0)) == 5 * OUTBOX_ERA_COUNT + 1


def test_trim_deletes_messages_of_earlier_eras() -> None:
    harness = LossyWorld()
    partition = harness.partitions[0]
    harness.propose(DataLoss(3), partition)
    harness.propose(DataLoss(5), partition)
    assert outgoing_count(partition) == 2
    harness.propose(TrimOutbox(1, 5 * OUTBOX_ERA_COUNT + 1), partition)
    assert outgoing_count(partition) == 0


def test_gap_without_loss_violates_invariant() -> None:
    harness = LossyWorld()
    assert not may_skip(harness.partitions[1].store, 0, 4)
    with pytest.raises(InvariantViolation, match="I-17"):
        harness.propose(SkipMessages(0, 4), harness.partitions[1])


def test_second_loss_during_result_requests() -> None:
    harness = LossyWorld()
    partition = harness.partitions[0]
    harness.propose(DataLoss(1), partition)
    since = partition.store.applied_lsn
    harness.propose(DataLoss(2), partition)
    harness.propose(RequestResults((), since), partition)
    assert partitions_to_query(partition.store, 2) == {1: since + 1}


def test_text_of_lost_result_is_stable() -> None:
    """Replicas of different releases write it into the same journals."""
    assert (
        Failure(
            500,
            "[PART0002] records of this call were lost with the disks that held them, and nobody "
            "knows its result: it may have run",
        )
        == LOST
    )


def settle(harness: LossyWorld) -> None:
    """Delivers all messages, and applies what follows in later records."""
    harness.deliver_messages()
    while harness.advance(0):
        pass


@pytest.mark.slow
@pytest.mark.parametrize("seed", [*range(30), 241])
@pytest.mark.parametrize("members_per_record", [4, 1000])
def test_shared_pools_count_anew(
    seed: int, members_per_record: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Either the pool's home or the partition of its members loses records, at any moment."""
    monkeypatch.setattr(ticket_renewal, "POOLS_PER_RECORD_MAX", members_per_record)
    dice, harness = random.Random(seed), LossyWorld()
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(SHARED_POOLS, "0.4.0"), partition)
    harness.set_rules(**{"@a": 2, "@b": 1})
    lengths = [length(harness, number) for number in (0, 1)]
    ids: list[InvocationId] = []
    for epoch in range(1, 60):
        running = [id for id in ids if harness.status(id) == "invoked"]
        match dice.randrange(8):
            case 0 | 1 | 2:
                pools = dice.choice((("@a",), ("@b",), ("@a", "@b")))
                id = harness.new_id(dice.randrange(2))
                harness.submit(SERVICE, id, flow=FlowControl("", pools=pools))
                ids.append(id)
            case 3 | 4 if running:
                harness.fail(dice.choice(running), 500, "done")
            case 5 if running:
                harness.effects(dice.choice(running), BackOff(harness.now_ms + 2000, 0, 0))
            case 6:
                harness.advance(1000)
            case 7 if dice.random() < 0.4:
                number = dice.randrange(2)
                kept = dice.randint(lengths[number], length(harness, number))
                harness.lose(number, kept, epoch)
                lengths[number] = length(harness, number)
        if dice.random() < 0.7:
            settle(harness)
            check_shared_pools(harness)
    harness.advance(5000)
    settle(harness)
    while running := [id for id in ids if harness.status(id) == "invoked"]:
        harness.fail(running[0], 500, "done")
        check_shared_pools(harness)
    assert {harness.status(id) for id in ids} <= {"completed", "free"}
    for partition in harness.partitions:
        assert not partition.store.pool_members.scan(b"", 9)
        assert not partition.store.pools.scan(b"", 9)
