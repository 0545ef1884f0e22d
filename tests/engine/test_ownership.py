"""A kill or cancellation stops only what the caller alone has started."""

from itertools import permutations

import pytest
from tests.engine import entries as e
from tests.engine.engine_harness import PIN, upgraded

from perdure.engine.commands.actions import Accepted
from perdure.engine.commands.apply_version import CALL_OWNERSHIP
from perdure.engine.commands.commands import Cancel, Kill, Purge, Rerun
from perdure.engine.invocations.cancellation import is_cancelling
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.outcomes import KILLED
from perdure.engine.tables.invocations import CancelReason

WORKFLOW = e.workflow("17")
in_every_way = pytest.mark.parametrize("way", ["kill", "timeout", "unmarked cancellation"])
for_both_targets = pytest.mark.parametrize("target", [e.OTHER, WORKFLOW], ids=["key", "workflow"])


class Callee:
    """An invocation with a derived id, whose callers are in another partition by default."""

    def __init__(self, target=e.OTHER, version=CALL_OWNERSHIP, partition=1):
        self.harness = upgraded(2, version)
        self.id, self.target = self.harness.new_id(partition), target
        self.key = None if target is WORKFLOW else "monday"
        self.store = self.harness.partitions[partition].store

    def call(self, caller=None, completion=2):
        return self.record(
            caller, e.call(completion, self.id, self.target, idempotency_key=self.key)
        )

    def send(self, caller=None):
        return self.record(caller, e.send(9, self.id, self.target, idempotency_key=self.key))

    def call_from_client(self):
        self.harness.submit(self.target, self.id, idempotency_key=self.key)

    def record(self, caller, *commands):
        caller = caller or self.harness.invoke()
        self.harness.effects(caller, *commands)
        return caller

    def leave(self, caller, way="timeout"):
        if way == "kill":
            self.harness.operate(Kill, caller)
        elif way == "timeout":
            self.record(caller, e.stop_waiting(self.id))
        else:
            self.harness.operate(Cancel, caller)
            self.record(caller, e.send_signal(self.id, CANCEL_SIGNAL))

    def rerun(self, caller, cut, interrupts):
        harness = self.harness
        if not interrupts:
            harness.fail(caller, 500, "failed")
        new_id = caller if interrupts else harness.new_id()
        lsn = harness.row(caller).spec.accepted_lsn
        command = Rerun(caller, lsn, new_id, cut, PIN, e.DAY_MS, e.DAY_MS, interrupts=interrupts)
        assert harness.propose(command, harness.partitions[0]) == Accepted(0)
        harness.deliver_messages()
        return new_id

    @property
    def is_stopped(self):
        return self.harness.result(self.id) == KILLED or is_cancelling(self.store, self.id)


@in_every_way
@pytest.mark.parametrize("order", list(permutations(range(3))))
def test_last_caller_stops_a_shared_call(way, order):
    callee = Callee(partition=order[0] % 2)
    callers = [callee.call() for _ in order]
    for index in order:
        assert not callee.is_stopped
        callee.leave(callers[index], way)
    assert callee.is_stopped
    assert (callee.harness.result(callee.id) == KILLED) == (way == "kill")
    callee.harness.check()


@pytest.mark.parametrize("leaver", [0, 1])
def test_each_caller_gets_exactly_one_result(leaver):
    callee = Callee()
    harness, callers = callee.harness, [callee.call(), callee.call()]
    callee.leave(callers[leaver])
    assert harness.last(callers[leaver]).startswith("failure 409")
    harness.end(callee.id, e.output(b"report"))
    assert harness.last(callers[1 - leaver]) == "value report"
    assert [harness.journal(each).count("CallCompletion(2)") for each in callers] == [1, 1]
    harness.operate(Purge, callee.id)
    assert callee.store.calls.is_empty(callee.id)


@in_every_way
@pytest.mark.parametrize("other", [Callee.send, Callee.call_from_client])
@pytest.mark.parametrize("is_starter", [True, False])
def test_clients_and_senders_keep_a_call_running(way, other, is_starter):
    callee = Callee()
    if not is_starter:
        other(callee)
    caller = callee.call()
    if is_starter:
        other(callee)
    callee.leave(caller, way)
    assert not callee.is_stopped


@for_both_targets
def test_only_a_kill_withdraws_a_send(target):
    callee = Callee(target)
    first, second = callee.send(), callee.send()
    callee.leave(second, "kill")
    callee.leave(callee.call(first))
    assert not callee.is_stopped
    callee.leave(first, "kill")
    assert callee.is_stopped


def test_handler_must_cancel_all_its_calls():
    callee = Callee()
    caller = callee.harness.invoke()
    for number in range(1, 15):
        callee.call(caller, 2 * number)
    for _ in range(14):
        assert not callee.is_stopped
        callee.leave(caller)
    assert callee.is_stopped


def test_handler_can_join_again_after_a_timeout():
    callee = Callee()
    poller, other = callee.call(), callee.call()
    callee.leave(poller)
    callee.call(poller, 4)
    callee.leave(other)
    assert not callee.is_stopped
    callee.leave(poller)
    assert callee.is_stopped


@in_every_way
@pytest.mark.parametrize("start", [Callee.call, Callee.send, Callee.call_from_client])
def test_refused_caller_does_not_stop_a_workflow(way, start):
    callee = Callee(WORKFLOW)
    start(callee)
    callee.leave(callee.call(), way)
    assert not callee.is_stopped


@in_every_way
@for_both_targets
def test_attaching_does_not_keep_an_invocation_running(way, target):
    callee = Callee(target)
    caller = callee.call()
    callee.record(None, e.attach(1, callee.id))
    callee.leave(caller, way)
    assert callee.is_stopped


@for_both_targets
def test_explicit_cancellation_affects_all_callers(target):
    callee = Callee(target)
    callee.call()
    callee.record(callee.call(), e.send_signal(callee.id, CANCEL_SIGNAL))
    assert callee.is_stopped


@in_every_way
@for_both_targets
@pytest.mark.parametrize(("cut", "interrupts"), [(1, True), (3, True), (1, False)])
@pytest.mark.parametrize("is_owner", [True, False])
def test_rerun_owns_what_the_original_owned(way, target, cut, interrupts, is_owner):
    callee = Callee(target)
    if not is_owner:
        callee.call_from_client()
    rerun = callee.rerun(callee.call(), cut, interrupts)
    if cut == 1:
        callee.call(rerun, 6)
    callee.leave(rerun, way)
    assert callee.is_stopped == is_owner


def test_caller_leaves_an_operators_rerun_of_its_callee():
    callee = Callee(partition=0)
    harness, caller = callee.harness, callee.call()
    retried = callee.rerun(callee.id, 1, False)
    caller = callee.call(callee.rerun(caller, 1, False))
    assert "CallCompletion(2)" not in harness.journal(caller)
    callee.leave(caller)
    assert harness.last(caller).startswith("failure 409")
    assert not is_cancelling(callee.store, retried)


def test_replacement_waits_for_the_cleanup_of_a_keyed_call():
    callee = Callee()
    harness, caller = callee.harness, callee.call()
    harness.propose(Cancel(caller, CancelReason.REPLACED, True), harness.partitions[0])
    callee.leave(caller)
    assert harness.started(callee.id).progress.cancellation.is_awaited
    assert "CallCompletion(2)" not in harness.journal(caller)


@in_every_way
@for_both_targets
def test_any_caller_stops_the_callee_before_the_upgrade(way, target):
    callee = Callee(target, CALL_OWNERSHIP - 1)
    callee.call()
    callee.leave(callee.call(), way)
    assert callee.is_stopped
