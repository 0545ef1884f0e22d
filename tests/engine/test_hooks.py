"""Hooks: each event of an invocation makes one invocation, within the same record."""

import json
from typing import Any

import pytest
from tests.engine.engine_harness import EngineHarness, replayed
from tests.engine.entries import SERVICE, call, output, output_failure
from tests.engine.hook_calls import calls, hook, with_hooks

from perdure.core.ids import InvocationId
from perdure.engine.commands.commands import AdoptRules, Cancel, Kill
from perdure.engine.commands.effects import Attempted, Fail, PauseAttempt
from perdure.engine.hook_events import EVENTS
from perdure.engine.hooks import covers
from perdure.engine.tables.invocations import Failure, HandlerKind, SourceKind, Target
from perdure.engine.tables.journal import AttemptFailure
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.ruleset import hook_key
from perdure.proto import service_pb2 as pb

BROKEN = Failure(500, "broken")
LAST = AttemptFailure(500, "still broken")


def event(harness: EngineHarness, id: InvocationId) -> dict[str, Any]:
    """Returns the event that an invocation got as its input."""
    stored = harness.partition_for(id).store.journal.get(id, index_suffix(0))
    assert stored is not None
    found: dict[str, Any] = json.loads(
        pb.InputCommandMessage.FromString(stored.payload).value.content
    )
    return found


def events(harness: EngineHarness) -> list[str]:
    return [event(harness, id)["type"].rpartition(".")[2] for id in calls(harness)]


def test_each_event_calls_once() -> None:
    harness = with_hooks(all=hook(*EVENTS))
    happened: list[str] = []

    def check(name: str) -> None:
        happened.append(name)
        assert events(harness) == happened

    harness.end(harness.invoke(), output(b"1"))
    check("completed")
    harness.effects(harness.invoke(), Fail(BROKEN))
    check("failed")
    harness.operate(Cancel, cancelled := harness.invoke())
    harness.end(cancelled, output_failure(409, "Cancelled"))  # as SDKs do
    check("canceled")
    harness.operate(Cancel, harness.invoke(execute_at_ms=harness.now_ms + 1))
    check("canceled")
    harness.operate(Kill, harness.invoke())
    check("killed")
    paused = harness.invoke()
    harness.effects(paused, Attempted(3, LAST))
    check("retrying")
    harness.effects(paused, Attempted(70), PauseAttempt(LAST))
    check("paused")
    harness.pause(harness.invoke())  # the operator knows
    assert events(harness) == happened
    harness.check()


def test_event_describes_invocation() -> None:
    harness = with_hooks(one=hook("failed", include=("input",)), two=hook("failed"))
    failed = harness.invoke(body=b'{"amount": 1.50}')
    harness.effects(failed, Attempted(4), Fail(BROKEN))
    got = [event(harness, id) for id in calls(harness)]
    one, two = sorted(got, key=lambda each: "input" not in each["data"])
    assert one["data"].pop("input") == '{"amount": 1.50}'
    assert one == two
    data = two.pop("data")
    assert two.pop("id").startswith("evt_")
    assert two == {
        "specversion": "1.0",
        "source": "/test",
        "type": "perdure.invocation.failed",
        "subject": data["invocation"],
        "time": "2023-11-14T22:13:20.000Z",
        "datacontenttype": "application/json",
    }
    assert data == {
        "invocation": data["invocation"],
        "target": SERVICE.text(),
        "service": SERVICE.service,
        "handler": SERVICE.handler,
        "created_at": "2023-11-14T22:13:20.000Z",
        "attempts": 4,
        "deployment": "dp_15mdtU1BEGtqYqnNyeRqqEF",
        "failure": {"code": 500, "message": "broken"},
    }


def test_payloads() -> None:
    harness = with_hooks(all=hook("completed", include=("input", "result")))
    harness.end(harness.invoke(body=b"\xff"), output(b"x" * 100_000))
    (made,) = calls(harness)
    data = event(harness, made)["data"]
    assert (data["input_base64"], data["left_out"]) == ("/w==", ["result"])


def test_input_is_there_without_retention() -> None:
    harness = with_hooks(all=hook("failed", include=("input",)))
    failed = harness.invoke(body=b"1", retention=(0, 0))
    harness.effects(failed, Fail(BROKEN))
    assert harness.row(failed) is None
    assert [event(harness, id)["data"]["input"] for id in calls(harness)] == ["1"]


def test_hooks_make_no_events() -> None:
    """Neither the invocations of hooks, nor what they call."""
    harness = with_hooks(all=hook(*EVENTS))
    harness.effects(harness.invoke(), Fail(BROKEN))
    (made,) = calls(harness)
    child = harness.new_id()
    harness.effects(made, call(2, child, SERVICE), Fail(BROKEN))
    harness.effects(child, Fail(BROKEN))
    assert calls(harness) == [made]
    sources = [harness.partition_for(id).store.invocations.get(id) for id in (made, child)]
    kinds = [row.spec.source.kind for row in sources if row is not None]
    assert kinds == [SourceKind.HOOK, SourceKind.SERVICE_OF_HOOK]


def test_calls_of_objects_go_to_their_partition() -> None:
    target = Target("Alerts", "take", "pager", HandlerKind.EXCLUSIVE)
    harness = with_hooks(8, all=hook("failed", target=target))
    for partition in range(8):
        harness.effects(harness.invoke(id=harness.new_id(partition)), Fail(BROKEN))
    assert len(calls(harness, target)) == 8
    assert len({harness.partition_for(id).number for id in calls(harness, target)}) == 1
    harness.check()


def test_changed_hooks_count_at_once() -> None:
    harness = with_hooks(one=hook("failed"), two=hook("failed", handlers=("Other/*",)))
    (partition,) = harness.partitions
    harness.effects(harness.invoke(), Fail(BROKEN))
    assert len(calls(harness)) == 1
    harness.propose(
        AdoptRules(2, ((hook_key("one"), hook("failed", disabled=True)),), ()), partition
    )
    harness.effects(harness.invoke(), Fail(BROKEN))
    assert len(calls(harness)) == 1
    assert replayed(partition, flush_every=3).tables() == partition.tables()


@pytest.mark.parametrize(
    ("patterns", "is_covered"),
    [
        ((), True),
        (("*",), True),
        (("Billing",), True),
        (("Billing/*",), True),
        (("Bill*/charge",), True),
        (("Billing/char",), False),
        (("Billing/refund", "Billing/charge"), True),
        (("billing/*",), False),
        (("*/charge",), True),
    ],
)
def test_patterns(patterns: tuple[str, ...], is_covered: bool) -> None:
    assert covers(patterns, Target("Billing", "charge", None, 0)) is is_covered
