"""Getting the result of another invocation, now or when it ends, by id or by key."""

import pytest
from tests.engine.engine_harness import EngineHarness, result_text
from tests.engine.entries import (
    SERVICE,
    attach,
    attach_workflow,
    exclusive,
    get_output,
    get_output_of,
    output,
    workflow,
)
from tests.engine.lifecycle_steps import invocation_with_status

from perdure.core.hashing import idempotent_invocation_id, workflow_invocation_id
from perdure.core.ids import format_invocation_id
from perdure.engine.commands.apply_version import EXPLAINED_MISSING_RESULTS, TIMED_KEYS, VERSIONS
from perdure.engine.commands.commands import Kill, RaiseApplyVersion


@pytest.mark.parametrize(
    ("entry", "kind"), [(attach, "AttachInvocation"), (get_output, "GetInvocationOutput")]
)
def test_results_of_other_invocations(entry: type, kind: str) -> None:
    harness = EngineHarness(partition_count=2)
    done, broken, unknown = (
        harness.invoke(id=harness.new_id(1)),
        harness.invoke(id=harness.new_id(0)),
        harness.new_id(1),
    )
    harness.end(done, output(b"done"))
    harness.fail(broken, 418, "teapot")
    caller = harness.invoke(id=harness.new_id(0))
    harness.effects(caller, entry(1, done), entry(2, broken), entry(3, unknown))
    found = {
        message.completion_id: result_text(message)
        for message in (harness.notification(caller, index) for index in (4, 5, 6))
    }
    assert found == {1: "value done", 2: "failure 418 teapot", 3: "failure 404 not found"}
    assert sorted(harness.journal(caller)[4:]) == [f"{kind}Completion({n})" for n in (1, 2, 3)]
    harness.check()


@pytest.mark.parametrize("version", [EXPLAINED_MISSING_RESULTS - 1, EXPLAINED_MISSING_RESULTS])
def test_missing_result_is_explained(version: int) -> None:
    harness = EngineHarness()
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])
    caller, id = harness.invoke(), workflow_invocation_id("Signup", "k")
    expected = "failure 404 not found"
    if version >= EXPLAINED_MISSING_RESULTS:
        id_text = format_invocation_id(id)
        expected += f": there is no invocation {id_text}, or its result has expired"
    for entry in (attach(1, id), get_output(2, id), attach_workflow(3, "Signup", "k")):
        harness.effects(caller, entry)
        assert harness.last(caller) == expected


def test_attach_waits_but_get_output_does_not() -> None:
    harness = EngineHarness()
    target, caller = harness.invoke(), harness.invoke()
    harness.effects(caller, attach(1, target), get_output(2, target))
    assert harness.journal(caller)[3:] == ["GetInvocationOutputCompletion(2)"]
    assert harness.last(caller) == "void"
    harness.end(target, output(b"now"))
    assert harness.journal(caller)[-1] == "AttachInvocationCompletion(1)"
    assert harness.last(caller) == "value now"
    harness.check()


def test_attach_by_workflow_or_idempotency_key() -> None:
    harness = EngineHarness()
    flow = harness.invoke(workflow("k"), id=workflow_invocation_id("Signup", "k"))
    keyed = exclusive("kk")
    named = harness.invoke(keyed, id=idempotent_invocation_id("Counter", "kk", "add", "i"))
    plain = harness.invoke(id=idempotent_invocation_id("Svc", None, "greet", "i"))
    for position, invocation in enumerate((flow, named, plain)):
        harness.end(invocation, output(b"%d" % position))
    caller = harness.invoke()
    harness.effects(caller, attach_workflow(1, "Signup", "k"))
    assert harness.last(caller) == "value 0"
    harness.effects(caller, get_output_of(2, keyed, "i"))
    assert harness.last(caller) == "value 1"
    harness.effects(caller, get_output_of(3, SERVICE, "i"))
    assert harness.last(caller) == "value 2"


def test_invocation_id_differs_for_empty_and_missing_key() -> None:
    with_key = idempotent_invocation_id("S", "", "h", "i")
    assert with_key != idempotent_invocation_id("S", None, "h", "i")


@pytest.mark.parametrize(
    ("state", "attached", "output_now"),
    [
        ("free", "failure 404 not found", "failure 404 not found"),
        ("scheduled", None, "void"),
        ("inboxed", None, "void"),
        ("invoked", None, "void"),
        ("suspended", None, "void"),
        ("paused", None, "void"),
        ("completed", "value done", "value done"),
    ],
)
def test_attach_and_get_output_by_state(state: str, attached: str | None, output_now: str) -> None:
    harness = EngineHarness()
    target, caller = invocation_with_status(harness, state), harness.invoke()
    harness.effects(caller, get_output(1, target))
    assert harness.last(caller) == output_now
    before = harness.journal(caller)
    harness.effects(caller, attach(2, target))
    if attached is None:
        assert harness.journal(caller) == [*before, "AttachInvocation(2)"]
        harness.operate(Kill, target)
        assert harness.last(caller) == "failure 409 killed"
    else:
        assert harness.last(caller) == attached
    harness.check()


@pytest.mark.parametrize("version", [TIMED_KEYS - 1, TIMED_KEYS])
def test_attach_by_a_timed_key_follows_the_apply_version(version: int) -> None:
    harness, key = EngineHarness(), f"perdure-auto-t{'1' * 31}"
    harness.propose(RaiseApplyVersion(version, VERSIONS[version]), harness.partitions[0])
    for uses_time in (False, True):
        id = idempotent_invocation_id("Svc", None, "greet", key, uses_time=uses_time)
        harness.end(harness.invoke(id=id), output(b"%d" % uses_time))
    caller = harness.invoke()
    harness.effects(caller, get_output_of(1, SERVICE, key))
    assert harness.last(caller) == f"value {version >= TIMED_KEYS:d}"
