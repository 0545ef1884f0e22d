"""The rules that hold for every record: order, time, exactly-once messages and upgrades."""

import pytest
from tests.engine.engine_harness import PIN, EngineHarness, Partition, harness_at, upgraded
from tests.engine.entries import OTHER, SERVICE, exclusive, output, send

from perdure.core.errors import DataDirectoryTooNew
from perdure.core.invariant import InvariantViolation
from perdure.core.limits import CLOCK_BACK_MS_MAX, OUTBOX_ERA_COUNT
from perdure.engine.commands.actions import Accepted, LeaderAnnounced, MessageApplied, Rejected
from perdure.engine.commands.apply_version import (
    APPLY_VERSION,
    FLOW_CONTROL,
    HANDLER_TIMERS,
    HOST_QUEUES,
    HOST_WAITS,
    INVOKED_INDEX,
    LIFECYCLE,
    SHARED_POOLS,
    VERSIONS,
)
from perdure.engine.commands.commands import (
    Announce,
    CompareTables,
    DataLoss,
    Effects,
    Kill,
    RaiseApplyVersion,
    TrimOutbox,
)
from perdure.engine.commands.effects import AwaitHost, BindHost
from perdure.engine.commands.pool_commands import SlotDecision
from perdure.engine.state_machine import Origin
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.invoked_index import POOLED_MARK
from perdure.engine.tables.keys import split_outbox_key
from perdure.engine.tables.ruleset import Rule
from perdure.engine.tables.timers import POOLS_TO_SCAN, SHARED_TIMERS_UNTIL, UNINDEXED_OUTCOMES

SHARED_POOL = FlowControl("", pools=("@a",))


def raise_version(harness, version):
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])


# --- Order and time -------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("lsn", "epoch", "command", "error"),
    [
        pytest.param(1, 5, DataLoss(5), InvariantViolation, id="repeated LSN"),
        pytest.param(3, 5, DataLoss(5), InvariantViolation, id="skipped LSN"),
        pytest.param(2, 4, DataLoss(5), InvariantViolation, id="older epoch"),
        pytest.param(
            2,
            5,
            RaiseApplyVersion(APPLY_VERSION + 1, "7"),
            DataDirectoryTooNew,
            id="unknown version",
        ),
    ],
)
def test_rejected_record_changes_nothing(lsn, epoch, command, error):
    partition = Partition(0, 2)
    partition.machine.apply(1, 5, 100, CompareTables())
    tables = partition.tables()
    with pytest.raises(error):
        partition.machine.apply(lsn, epoch, 200, command)
    assert partition.tables() == tables


def test_announcement_reports_the_time_of_the_previous_record():
    machine = Partition(0, 1).machine
    machine.apply(1, 1, 100, CompareTables())
    assert machine.apply(2, 3, 200, Announce(3, 1, 1, 9, "")) == (
        None,
        [LeaderAnnounced(3, 9, 100)],
    )


@pytest.mark.parametrize(
    ("step_ms", "is_followed"),
    [(1, True), (-1, False), (-CLOCK_BACK_MS_MAX, False), (-CLOCK_BACK_MS_MAX - 1, True)],
)
def test_time_goes_back_only_after_a_clock_that_was_far_ahead(step_ms, is_followed):
    harness = upgraded()
    expected_ms = harness.now_ms + (step_ms if is_followed else 0)
    harness.now_ms += step_ms
    assert harness.row(harness.invoke()).spec.created_at_ms == expected_ms
    assert harness.partitions[0].store.time_ms == expected_ms


@pytest.mark.parametrize(
    ("version", "back_ms", "is_scanned"),
    [
        (SHARED_POOLS, CLOCK_BACK_MS_MAX + 1, True),
        (SHARED_POOLS, CLOCK_BACK_MS_MAX, False),
        (FLOW_CONTROL, CLOCK_BACK_MS_MAX + 1, False),
    ],
)
def test_rate_limits_are_checked_again_when_time_goes_back(version, back_ms, is_scanned):
    harness = harness_at(version)
    harness.set_rules(s=1)
    harness.invoke(flow=FlowControl("s"))
    harness.now_ms -= back_ms
    harness.invoke()
    assert bool(harness.partitions[0].store.sequences.get(POOLS_TO_SCAN)) == is_scanned


def test_seeds_follow_the_leaders_clock_while_the_partitions_time_stands_still():
    specs = []
    for back_ms in (1, 2):
        harness = upgraded()
        harness.now_ms -= back_ms
        specs.append(harness.row(harness.invoke()).spec)
    assert specs[0].random_seed != specs[1].random_seed


# --- Messages between partitions ------------------------------------------------------------------


@pytest.mark.parametrize(
    ("origin", "status", "acknowledged"),
    [
        pytest.param(Origin(1, 1), "invoked", 2, id="old duplicate"),
        pytest.param(Origin(1, 2), "invoked", 2, id="latest duplicate"),
        pytest.param(Origin(1, 3), "completed", 3, id="next message"),
        pytest.param(Origin(2, 1), "completed", 1, id="another sender"),
    ],
)
def test_messages_are_applied_once_but_always_acknowledged(origin, status, acknowledged):
    harness = upgraded(3)
    id, partition = harness.invoke(), harness.partitions[0]
    for sequence in (1, 2):
        harness.propose(CompareTables(), partition, Origin(1, sequence))
    harness.take_actions()
    harness.propose(Kill(id), partition, origin)
    assert harness.status(id) == status
    assert MessageApplied(origin.partition, acknowledged) in partition.actions
    assert partition.store.applied_lsn == len(partition.log)


def test_gap_between_messages_violates_invariant():
    with pytest.raises(InvariantViolation, match="I-17"):
        Partition(0, 2).machine.apply(1, 1, 0, CompareTables(), Origin(1, 2))


@pytest.mark.parametrize("acknowledged", [0, 1, 2, 3, OUTBOX_ERA_COUNT + 1])
def test_trim_deletes_exactly_the_acknowledged_messages(acknowledged):
    harness = upgraded(3)
    id, partition = harness.invoke(), harness.partitions[0]
    sends = [send(number, harness.new_id(1 + number % 2), OTHER) for number in range(1, 7)]
    harness.propose(Effects(id, harness.session(id), PIN, sends), partition)
    harness.propose(DataLoss(1), partition)  # sends the first two messages of a new era
    for _ in range(2):
        harness.propose(TrimOutbox(2, acknowledged), partition)
        assert [split_outbox_key(key) for key, _ in partition.store.outbox.scan(b"", 99)] == [
            (receiver, sequence)
            for receiver in (1, 2)
            for sequence in (1, 2, 3, OUTBOX_ERA_COUNT + 1, OUTBOX_ERA_COUNT + 2)
            if receiver == 1 or sequence > acknowledged
        ]


# --- Work that completes within a record ----------------------------------------------------------


def test_freed_slot_is_passed_on_through_several_pools():
    harness = upgraded()
    harness.set_rules(**{"s": 1, "@a": 1, "@b": 1})
    ids = [harness.invoke(flow=FlowControl("s", pools=("@a", "@b"))) for _ in range(3)]
    for id in ids:
        assert harness.take_started() == [id]
        harness.end(id, output())
    harness.check()


def test_pools_are_served_again_after_all_pending_messages():
    harness = upgraded()
    harness.set_rules(**{"@a": 1, "@b": 1, "@rate": Rule(rate=(1, 1000))})
    holder, _, overdue, _, unlimited = (
        harness.invoke(flow=FlowControl("", pools=tuple(pools.split())))
        for pools in ("@a @b", "@rate", "@rate", "@a @rate", "@b @free")
    )
    harness.take_actions()
    harness.now_ms += 1000  # the rate limit's timer is due, but hasn't fired
    harness.end(holder, output())
    assert harness.take_started() == [unlimited, overdue]


def test_rate_limited_call_gets_a_timer():
    harness = upgraded()
    harness.set_rules(s=Rule(rate=(1, 1000)))
    for id in [harness.invoke(flow=FlowControl("s")) for _ in range(2)]:
        assert harness.take_started() == [id]
        harness.advance(1000)


def test_rejection_by_a_local_pool_is_the_outcome_of_the_call():
    harness = upgraded()
    harness.set_rules(**{"@a": Rule(1, queue=0)})
    outcomes = [harness.submit(SERVICE, harness.new_id(), flow=SHARED_POOL) for _ in range(2)]
    assert outcomes == [Accepted(0), Rejected("@a", "@a", 0)]


def test_rejection_is_not_the_outcome_of_the_message_that_delivers_it():
    harness = upgraded(2)
    harness.set_rules(**{"@a": Rule(0, queue=0)})
    flow = FlowControl("s", pools=("@a",))
    ids = [harness.invoke(id=harness.new_id(number), flow=flow) for number in (0, 1)]
    (id,) = filter(harness.row, ids)  # the call whose pool is in the other partition
    partition = harness.partition_for(id)
    decision = SlotDecision(id, partition.store.pool_tickets.get(id).number, "@a", False, "@a")
    assert harness.propose(decision, partition) is None
    assert harness.status(id) == "free"


def test_name_of_a_long_key_is_deleted_with_its_last_row():
    harness = upgraded()
    id, names = harness.invoke(exclusive("k" * 300)), harness.partitions[0].store.names
    assert names.scan(b"", 1)
    harness.end(id, output())
    assert not names.scan(b"", 1)


# --- Raising the apply version --------------------------------------------------------------------


@pytest.mark.parametrize("version", [APPLY_VERSION - 1, APPLY_VERSION])
def test_only_a_higher_version_is_adopted(version):
    harness = upgraded()
    store = harness.partitions[0].store
    harness.propose(RaiseApplyVersion(version, "another release"), harness.partitions[0])
    assert (store.apply_version, store.apply_release) == (APPLY_VERSION, VERSIONS[APPLY_VERSION])


@pytest.mark.parametrize(
    ("version", "marker"), [(LIFECYCLE, UNINDEXED_OUTCOMES), (HANDLER_TIMERS, SHARED_TIMERS_UNTIL)]
)
def test_older_rows_are_noted_once_when_their_format_changes(version, marker):
    harness, values = EngineHarness(), []
    for raised in (version - 1, version, version + 1):
        harness.now_ms += 1
        harness.fail(harness.invoke(), 500, "no")
        harness.invoke(execute_at_ms=harness.now_ms + 1000)
        raise_version(harness, raised)
        values.append(harness.partitions[0].store.sequences.get(marker))
    assert values[0] is None
    assert values[1] == values[2] is not None


@pytest.mark.parametrize("versions", [VERSIONS, [APPLY_VERSION]], ids=["stepwise", "directly"])
def test_running_invocations_are_indexed_once(versions):
    harness = EngineHarness()
    harness.invoke()
    for version in versions:
        raise_version(harness, version)
        count = harness.partitions[0].store.invoked.count(SERVICE.handler_name())
        assert count == (1 if version >= INVOKED_INDEX else 0)


def test_host_queues_are_built_under_the_new_version():
    harness = harness_at(HOST_QUEUES - 1)
    id = harness.invoke(flow=FlowControl("s"))
    harness.effects(id, BindHost("one"))
    for version, queue in ((HOST_QUEUES, "one"), (HOST_WAITS, POOLED_MARK + "one")):
        raise_version(harness, version)
        assert harness.partitions[0].store.invoked.host_of(id) == queue
    harness.effects(id, AwaitHost(releases_slots=False))
    raise_version(harness, HOST_WAITS + 1)  # must not rebuild the queues
    assert harness.partitions[0].store.invoked.host_of(id) == "one"
