"""An invocation releases its slots while its host is missing, and queues for them again later."""

import pytest
from tests.engine.command_versions import SERVICE_PAUSES
from tests.engine.engine_harness import EngineHarness, harness_at
from tests.engine.entries import SERVICE
from tests.engine.shared_pool_calls import check_empty, finish, settle

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import QueueChanged, StartAttempt
from perdure.engine.commands.apply_version import HOST_QUEUES, HOST_WAITS, VERSIONS
from perdure.engine.commands.commands import (
    AdoptRules,
    Cancel,
    Kill,
    Move,
    Pause,
    RaiseApplyVersion,
    Resume,
)
from perdure.engine.commands.effects import AwaitHost, BindHost, LeavePools, RejoinPools, Yield
from perdure.engine.invocations.host_queues import is_in_pooled_queue
from perdure.engine.tables.invocations import FlowControl
from perdure.engine.tables.invoked_index import CANCELLED_QUEUE
from perdure.engine.tables.ruleset import ServicePause, pause_key

RELEASE = AwaitHost(releases_slots=True)

pytestmark = pytest.mark.parametrize(
    "flow", [FlowControl("acme"), FlowControl("", pools=("@disk",))], ids=["scope", "shared pool"]
)


def fill_pool(
    flow: FlowControl, version: int = HOST_WAITS
) -> tuple[EngineHarness, InvocationId, InvocationId]:
    """Returns a call that needs a host and holds the only slot, and one that is queued."""
    harness = harness_at(version)
    harness.set_rules(**{"acme": 1, "@disk": 1})
    bound, other = (harness.invoke(SERVICE, flow=flow) for _ in range(2))
    harness.effects(bound, BindHost("gone"))
    return harness, bound, other


def test_slot_is_released_and_acquired_again(flow: FlowControl) -> None:
    harness, bound, other = fill_pool(flow)
    harness.effects(bound, RELEASE)
    settle(harness)
    assert harness.status(other) == "invoked"
    harness.effects(bound, RejoinPools(3, 2))
    assert harness.status(bound) == "queued"
    finish(harness, other)
    assert StartAttempt(bound, harness.session(bound), (3, 2)) in harness.take_actions()
    assert is_in_pooled_queue(harness.partitions[0].store, bound)
    finish(harness, bound)
    check_empty(harness)


def test_paused_service_releases_its_slot_in_the_same_way(flow: FlowControl) -> None:
    harness, paused, other = fill_pool(flow, SERVICE_PAUSES)
    pause = (pause_key(SERVICE.service), ServicePause(harness.now_ms))
    for partition in harness.partitions:
        harness.propose(AdoptRules(partition.store.ruleset.version + 1, (pause,), ()), partition)
    harness.effects(paused, LeavePools())
    settle(harness)
    harness.effects(paused, RejoinPools(0, 0))
    assert (harness.status(paused), harness.status(other)) == ("queued", "invoked")


def test_interrupted_invocation_keeps_its_slot(flow: FlowControl) -> None:
    harness, bound, other = fill_pool(flow)
    harness.effects(bound, AwaitHost(releases_slots=False))
    assert harness.partitions[0].store.invoked.host_of(bound) == "gone"
    assert harness.status(other) == "inboxed"


def test_slot_is_released_only_once(flow: FlowControl) -> None:
    harness, bound, other = fill_pool(flow)
    last = harness.invoke(SERVICE, flow=flow)
    harness.effects(bound, RELEASE)
    harness.propose(Move(bound, "also-gone"), harness.partitions[0])
    harness.effects(bound, RELEASE)
    harness.operate(Kill, bound)
    assert harness.status(last) == "inboxed"
    finish(harness, other)
    finish(harness, last)
    check_empty(harness)


@pytest.mark.parametrize("effect", [Yield(), RejoinPools(0, 0)], ids=["waiting", "rejoining"])
def test_pause_ends_the_wait(flow: FlowControl, effect: Yield | RejoinPools) -> None:
    harness, bound, _ = fill_pool(flow)
    harness.effects(bound, RELEASE)
    harness.operate(Pause, bound)
    harness.effects(bound, effect)
    assert harness.status(bound) == "paused"
    harness.operate(Resume, bound)
    assert harness.status(bound) == "queued"
    harness.check()


def test_cancelled_call_does_not_start_waiting(flow: FlowControl) -> None:
    harness, bound, _ = fill_pool(flow)
    harness.operate(Cancel, bound)
    harness.effects(bound, RELEASE)
    assert harness.partitions[0].store.invoked.host_of(bound) == CANCELLED_QUEUE


def test_upgrade_finds_the_calls_that_are_already_waiting(flow: FlowControl) -> None:
    harness, bound, _ = fill_pool(flow, HOST_QUEUES)
    partition = harness.partitions[0]
    assert not is_in_pooled_queue(partition.store, bound)
    harness.take_actions()
    harness.propose(RaiseApplyVersion(HOST_WAITS, VERSIONS[HOST_WAITS]), partition)
    assert is_in_pooled_queue(partition.store, bound)
    assert QueueChanged(bound) in harness.take_actions()
    harness.check()
