"""A call that is rebuilt after data loss is the same as the original."""

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.lossy_partitions import LossyWorld

from perdure.engine.commands.apply_version import REBUILT_CALLS, VERSIONS
from perdure.engine.commands.commands import Cancel, RaiseApplyVersion
from perdure.engine.invocations.cancellation import is_cancelling
from perdure.engine.tables.invocations import FlowControl
from perdure.proto import service_pb2 as pb


def begin(version=REBUILT_CALLS):
    harness = LossyWorld()
    for partition in harness.partitions:
        harness.propose(RaiseApplyVersion(version, VERSIONS[version]), partition)
    caller = harness.invoke(labels=(("customer", "ada"),))
    return harness, caller, harness.new_id(1), len(harness.partitions[1].log)


@pytest.mark.parametrize("version", [REBUILT_CALLS - 1, REBUILT_CALLS])
@pytest.mark.parametrize("case", ["plain", "compensation", "cleanup", "cancelled later"])
def test_all_fields_are_rebuilt(case, version):
    harness, caller, child, before = begin(version)
    call = e.call(2, child, e.OTHER, b"in", idempotency_key="k", headers=(("a", "b"),))
    mark = pb.CallCommandMessage(is_compensation=case == "compensation").SerializeToString()
    options = {"labels": (("c", "d"),), "host": "gpu", "flow": FlowControl("s", "k")}
    info = replace(call.call, deadline_ms=harness.now_ms + 9, **options)
    if case == "cleanup":
        harness.operate(Cancel, caller)
    harness.effects(caller, replace(call, payload=call.payload + mark, call=info))
    if case == "cancelled later":
        harness.operate(Cancel, caller)
    spec, journal = harness.row(child).spec, harness.entries(child)
    assert spec.source.is_cleanup == (case in ("compensation", "cleanup"))

    harness.lose(1, before)
    assert harness.row(child) is None
    harness.ask()

    if version < REBUILT_CALLS:
        spec = replace(spec, source=replace(spec.source, is_cleanup=False))
    assert replace(harness.row(child).spec, accepted_lsn=spec.accepted_lsn) == spec
    assert harness.entries(child) == journal


@pytest.mark.parametrize(("key", "calls", "cancels"), [(None, 1, 1), ("k", 2, 1), ("k", 2, 2)])
def test_cancelled_call_is_cancelled_again(key, calls, cancels):
    harness, caller, child, before = begin()
    for number in range(calls):
        harness.effects(caller, e.call(2 + 2 * number, child, e.OTHER, idempotency_key=key))
    harness.effects(caller, *[e.stop_waiting(child)] * cancels)
    harness.lose(1, before)
    harness.ask()
    assert is_cancelling(harness.partitions[1].store, child) == (calls == cancels)
    harness.check()
