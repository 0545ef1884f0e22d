"""Virtual objects and workflows: locks, inboxes, state changes by operators, promises."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.engine.engine_harness import EngineHarness, result_text
from tests.engine.entries import (
    OTHER,
    clear_all_state,
    exclusive,
    get_promise,
    get_state,
    output,
    peek_promise,
    reject_promise,
    resolve_promise,
    run,
    set_state,
    shared,
    sleep,
    workflow,
    workflow_shared,
)

from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import OperatorResult
from perdure.engine.commands.commands import (
    Cancel,
    CompletePromise,
    Kill,
    PatchState,
    Purge,
    Resume,
)
from perdure.engine.objects import state_entries, state_version
from perdure.engine.tables.invocations import Failure, Result, Success
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.objects import listeners_group


def patch(harness: EngineHarness, key: str, version: str | None = None, **entries: bytes) -> None:
    rows = tuple((name.encode(), value) for name, value in sorted(entries.items()))
    harness.propose(PatchState("Counter", key, True, version, rows), harness.partitions[0])


def state(harness: EngineHarness, key: str, service: str = "Counter") -> dict[bytes, bytes]:
    group = object_group(service, key)
    return {e.key: e.value for e in state_entries(harness.partitions[0].store, group)}


# --- The lock and its inbox ----------------------------------------------------------------------


def test_object_runs_one_exclusive_call_at_a_time() -> None:
    harness = EngineHarness()
    queue = [harness.invoke(exclusive("k")) for _ in range(4)]
    other = harness.invoke(exclusive("other"))
    assert harness.status(other) == "invoked"
    for position, invocation in enumerate(queue):
        statuses = [harness.status(each) for each in queue[position:]]
        assert statuses == ["invoked"] + ["inboxed"] * (len(statuses) - 1)
        harness.end(invocation, output())
    assert harness.partitions[0].store.locks.get(object_group("Counter", "k")) is None
    harness.check()


def test_shared_handlers_never_wait() -> None:
    harness = EngineHarness()
    harness.invoke(exclusive("k"))
    readers = [harness.invoke(shared("k")) for _ in range(3)]
    assert [harness.status(reader) for reader in readers] == ["invoked"] * 3
    for reader in readers:
        harness.end(reader, output())
    assert harness.partitions[0].store.locks.get(object_group("Counter", "k")) is not None


def test_services_have_separate_locks() -> None:
    harness = EngineHarness()
    harness.invoke(exclusive("k"))
    other = type(exclusive("k"))("Account", "add", "k", exclusive("k").kind)
    assert harness.status(harness.invoke(other)) == "invoked"


def test_empty_object_key() -> None:
    harness = EngineHarness()
    first, second = harness.invoke(exclusive("")), harness.invoke(exclusive(""))
    assert (harness.status(first), harness.status(second)) == ("invoked", "inboxed")


@pytest.mark.parametrize("hold", ["suspend", "pause", "fail"])
def test_lock_is_kept_while_not_running(hold: str) -> None:
    harness = EngineHarness()
    holder, waiting = harness.invoke(exclusive("k")), harness.invoke(exclusive("k"))
    harness.effects(holder, sleep(1, harness.now_ms + 10))
    match hold:
        case "suspend":
            harness.suspend(holder, 1)
        case "pause":
            harness.pause(holder)
        case _:
            harness.effects(holder, run(2))  # the attempt then fails
    assert harness.status(waiting) == "inboxed"
    harness.advance(10)
    assert harness.status(waiting) == "inboxed"
    if hold == "pause":
        harness.operate(Resume, holder)
    harness.end(holder, output())
    assert harness.status(waiting) == "invoked"
    harness.check()


@pytest.mark.parametrize("held", ["invoked", "suspended", "paused"])
def test_kill_releases_lock(held: str) -> None:
    harness = EngineHarness()
    holder, waiting = harness.invoke(exclusive("k")), harness.invoke(exclusive("k"))
    if held == "suspended":
        harness.suspend(holder, "#17")
    elif held == "paused":
        harness.pause(holder)
    assert harness.status(holder) == held
    harness.operate(Kill, holder)
    assert harness.status(waiting) == "invoked"
    harness.check()


@pytest.mark.parametrize("operation", [Cancel, Kill])
def test_cancel_in_inbox_keeps_order(operation: type[Cancel | Kill]) -> None:
    harness = EngineHarness()
    queue = [harness.invoke(exclusive("k")) for _ in range(5)]
    harness.operate(operation, queue[1])
    harness.operate(operation, queue[3])
    assert [harness.status(each) for each in queue] == [
        "invoked",
        "free",
        "inboxed",
        "free",
        "inboxed",
    ]
    harness.end(queue[0], output())
    assert harness.status(queue[2]) == "invoked"
    harness.end(queue[2], output())
    assert harness.status(queue[4]) == "invoked"
    harness.end(queue[4], output())
    assert harness.partitions[0].store.inbox.scan(object_group("Counter", "k")) == []
    harness.check()


# --- Mutations -----------------------------------------------------------------------------------


def test_state_patch_of_unlocked_object() -> None:
    harness = EngineHarness()
    patch(harness, "k", a=b"1", b=b"2")
    assert state(harness, "k") == {b"a": b"1", b"b": b"2"}
    patch(harness, "k", c=b"3")  # replaces the whole state
    assert state(harness, "k") == {b"c": b"3"}


def test_state_patch_waits_in_inbox() -> None:
    harness = EngineHarness()
    first = harness.invoke(exclusive("k"))
    patch(harness, "k", a=b"operator")
    second = harness.invoke(exclusive("k"))
    harness.effects(first, set_state(b"a", b"first"), set_state(b"b", b"first"))
    assert state(harness, "k") == {b"a": b"first", b"b": b"first"}
    harness.end(first, output())
    assert harness.status(second) == "invoked"
    assert state(harness, "k") == {b"a": b"operator"}
    harness.check()


def test_inbox_with_state_patches_only() -> None:
    harness = EngineHarness()
    first = harness.invoke(exclusive("k"))
    patch(harness, "k", a=b"1")
    patch(harness, "k", a=b"2")
    harness.end(first, output())
    assert state(harness, "k") == {b"a": b"2"}
    assert harness.status(harness.invoke(exclusive("k"))) == "invoked"
    harness.check()


def test_state_patch_for_another_version_is_ignored() -> None:
    harness = EngineHarness()
    patch(harness, "k", a=b"1")
    seen = state_version([(b"a", b"1")])
    patch(harness, "k", seen, a=b"2")
    assert state(harness, "k") == {b"a": b"2"}
    patch(harness, "k", seen, a=b"3")
    assert state(harness, "k") == {b"a": b"2"}


def test_state_version_is_independent_of_order() -> None:
    rows = [(b"a", b"1"), (b"b", b"2")]
    assert state_version(rows) == state_version(rows[::-1])
    assert state_version(rows) != state_version([(b"a", b"12"), (b"b", b"")])
    assert state_version([]) != state_version([(b"", b"")])


def test_names_of_long_object_key_are_stored() -> None:
    harness = EngineHarness()
    key = "k" * 300
    flow = harness.invoke(workflow(key))
    harness.effects(flow, set_state(b"a", b"1"))
    group = object_group("Signup", key)
    names = harness.partitions[0].store.names.get(group)
    assert names is not None
    assert (names.service, names.key) == ("Signup", key)
    assert state(harness, key, "Signup") == {b"a": b"1"}
    harness.end(flow, output())
    harness.operate(Purge, flow)
    assert harness.partitions[0].store.names.scan(b"", 1) == []


def test_names_of_long_object_key_are_deleted_with_last_row() -> None:
    harness = EngineHarness()
    key, names = "k" * 300, harness.partitions[0].store.names
    reader = harness.invoke(shared(key))
    harness.end(reader, get_state(1, b"a"), output())
    assert names.scan(b"", 1) == []
    counter, other = harness.invoke(exclusive(key)), harness.invoke(exclusive(key))
    harness.end(counter, set_state(b"a", b"1"), output())
    assert len(names.scan(b"", 2)) == 1
    harness.partitions[0].flush()
    harness.end(other, output())
    assert len(names.scan(b"", 2)) == 1
    harness.end(harness.invoke(exclusive(key)), clear_all_state(), output())
    assert names.scan(b"", 1) == []
    harness.check()


# --- A small model of locks and inboxes ----------------------------------------------------------


class Model:
    """A simple model of locks and inboxes: a list of waiting invocations per key."""

    def __init__(self) -> None:
        self.queues: dict[str, list[object]] = {}
        self.applied: dict[str, list[bytes]] = {}

    def arrive(self, key: str, entry: object) -> None:
        self.queues.setdefault(key, []).append(entry)
        self._settle(key)

    def leave(self, key: str, entry: object) -> None:
        self.queues[key].remove(entry)
        self._settle(key)

    def holder(self, key: str) -> object | None:
        queue = self.queues.get(key)
        return queue[0] if queue else None

    def _settle(self, key: str) -> None:
        queue = self.queues[key]
        while queue and isinstance(text := queue[0], str):
            del queue[0]
            self.applied.setdefault(key, []).append(text.encode())


_STEP = st.tuples(
    st.sampled_from(["arrive", "arrive", "mutate", "end", "kill", "cancel", "suspend", "pause"]),
    st.sampled_from(["a", "b"]),
    st.integers(0, 5),
)


@given(st.lists(_STEP, max_size=40))
@settings(max_examples=150)
def test_locks_and_inboxes_match_model(steps: list[tuple[str, str, int]]) -> None:
    harness, model = EngineHarness(), Model()
    for serial, (action, key, pick) in enumerate(steps):
        waiting = [entry for entry in model.queues.get(key, []) if not isinstance(entry, str)]
        if action == "arrive":
            model.arrive(key, harness.invoke(exclusive(key)))
        elif action == "mutate":
            text = f"m{serial}"
            patch(harness, key, seen=text.encode())
            model.arrive(key, text)
        elif waiting:
            _act(harness, model, (action, key), waiting[pick % len(waiting)])
        _compare(harness, model)
    harness.check()


def _act(harness: EngineHarness, model: Model, step: tuple[str, str], entry: object) -> None:
    action, key = step
    assert isinstance(entry, bytes)
    invocation = InvocationId(entry)
    status = harness.status(invocation)
    if action == "kill" or (action == "cancel" and status == "inboxed"):
        harness.operate(Kill if action == "kill" else Cancel, invocation)
        model.leave(key, entry)
    elif action == "end" and status == "invoked":
        harness.end(invocation, output())
        model.leave(key, entry)
    elif action == "suspend" and status == "invoked":
        harness.suspend(invocation, "#17")
    elif action == "pause" and status in ("invoked", "suspended"):
        harness.pause(invocation)


def _compare(harness: EngineHarness, model: Model) -> None:
    store = harness.partitions[0].store
    for key, queue in model.queues.items():
        group = object_group("Counter", key)
        lock = store.locks.get(group)
        assert (lock.holder if lock is not None else None) == model.holder(key)
        behind = [getattr(row, "id", None) for _, row in store.inbox.scan(group)]
        assert behind == [entry if isinstance(entry, bytes) else None for entry in queue[1:]]
        applied = model.applied.get(key)
        assert state(harness, key).get(b"seen") == (applied[-1] if applied else None)


# --- Workflows and promises ----------------------------------------------------------------------


def test_shared_workflow_handlers_run_concurrently() -> None:
    harness = EngineHarness()
    early = harness.invoke(workflow_shared("k"))
    flow = harness.invoke(workflow("k"))
    late = harness.invoke(workflow_shared("k"))
    assert [harness.status(each) for each in (early, flow, late)] == ["invoked"] * 3


def test_promise_completed_before_workflow_run() -> None:
    harness = EngineHarness()
    early = harness.invoke(workflow_shared("k"))
    harness.effects(early, resolve_promise(1, "clicked", b"yes"))
    flow = harness.invoke(workflow("k"))
    harness.effects(flow, get_promise(1, "clicked"))
    assert harness.journal(flow)[-1] == "GetPromiseCompletion(1)"
    assert harness.last(flow) == "value yes"
    harness.check()


def test_promise_can_be_completed_once() -> None:
    harness = EngineHarness()
    flow = harness.invoke(workflow("k"))
    harness.effects(flow, peek_promise(1, "p"))
    assert harness.last(flow) == "void"
    harness.effects(flow, resolve_promise(2, "p", b""))
    assert harness.last(flow) == "void"
    harness.effects(flow, reject_promise(3, "p", 418, "late"))
    assert harness.last(flow) == "failure 409 promise was already completed"
    harness.effects(flow, peek_promise(4, "p"))
    message = harness.notification(flow, 8)
    assert (message.WhichOneof("result"), message.value.content) == ("value", b"")


def test_operator_completes_pending_promise() -> None:
    harness = EngineHarness()
    flow = harness.invoke(workflow("k"))

    def complete(name: str, result: Result) -> object:
        command = CompletePromise(workflow("k").service, "k", name, result)
        outcome = harness.propose(command, harness.partition_for(flow))
        harness.deliver_messages()
        return outcome

    assert complete("p", Success(b"early")) is OperatorResult.NOT_FOUND
    harness.effects(flow, get_promise(1, "p"))
    assert complete("p", Success(b"yes")) is OperatorResult.DONE
    assert harness.last(flow) == "value yes"
    assert complete("p", Failure(500, "late")) is OperatorResult.COMPLETED
    harness.check()


def test_rejected_promise() -> None:
    harness = EngineHarness()
    flow, other = harness.invoke(workflow("k")), harness.invoke(workflow_shared("k"))
    harness.effects(flow, get_promise(1, "p"))
    harness.effects(other, reject_promise(1, "p", 418, "teapot"), peek_promise(2, "p"))
    assert harness.last(flow) == "failure 418 teapot"
    assert harness.last(other) == "failure 418 teapot"


def test_own_completion_precedes_completion_of_listener() -> None:
    harness = EngineHarness()
    flow = harness.invoke(workflow("k"))
    harness.effects(flow, get_promise(1, "p"), resolve_promise(2, "p", b"x"))
    assert harness.journal(flow)[1:] == [
        "GetPromise(1)",
        "CompletePromise(2)",
        "CompletePromiseCompletion(2)",
        "GetPromiseCompletion(1)",
    ]


def test_promise_resumes_suspended_listener() -> None:
    harness = EngineHarness()
    flow, gone, clicker = (
        harness.invoke(workflow("k")),
        harness.invoke(workflow_shared("k", "wait")),
        harness.invoke(workflow_shared("k")),
    )
    harness.effects(flow, get_promise(1, "p"))
    harness.suspend(flow, 1)
    harness.effects(gone, get_promise(1, "p"))
    harness.operate(Kill, gone)
    harness.effects(clicker, resolve_promise(1, "p", b"click"))
    assert harness.status(flow) == "invoked"
    assert harness.last(flow) == "value click"
    assert harness.status(gone) == "completed"
    harness.check()


def test_promise_notifies_its_listeners_only() -> None:
    harness = EngineHarness()
    waiting = [harness.invoke(workflow_shared("k", "wait")) for _ in range(20)]
    for number, each in enumerate(waiting):
        name = "p" if number % 2 else "q" * 300  # a long name, whose key ends in a hash
        harness.effects(each, get_promise(1, name))
        if number == 10:
            harness.partitions[0].flush()
    harness.effects(harness.invoke(workflow_shared("k")), resolve_promise(1, "p", b"x"))
    last_entries = [harness.journal(each)[-1] for each in waiting]
    assert last_entries == ["GetPromise(1)", "GetPromiseCompletion(1)"] * 10
    assert not harness.partitions[0].store.listeners.scan(
        listeners_group(object_group("Signup", "k"), b"p")
    )
    harness.check()


def test_purge_removes_listeners_of_promises() -> None:
    harness = EngineHarness()
    flow, waiting = harness.invoke(workflow("k")), harness.invoke(workflow_shared("k", "wait"))
    harness.effects(waiting, get_promise(1, "p"))
    harness.end(flow, output())
    harness.operate(Purge, flow)
    harness.effects(harness.invoke(workflow("k")), resolve_promise(1, "p", b"x"))
    assert len(harness.journal(waiting)) == 2
    harness.check()


def test_workflows_have_separate_promises() -> None:
    harness = EngineHarness()
    one, two = harness.invoke(workflow("a")), harness.invoke(workflow("b"))
    harness.effects(one, resolve_promise(1, "p", b"x"))
    harness.effects(two, peek_promise(1, "p"))
    assert harness.last(two) == "void"


@pytest.mark.parametrize("how", ["purge", "expiry"])
def test_state_and_promises_are_deleted_with_workflow_run(how: str) -> None:
    harness = EngineHarness()
    flow = harness.invoke(workflow("k"), retention=(1000, 1000))
    harness.end(flow, set_state(b"a", b"1"), resolve_promise(1, "p", b"x"), output())
    assert state(harness, "k", "Signup") == {b"a": b"1"}
    if how == "purge":
        harness.operate(Purge, flow)
    else:
        harness.advance(1000)
    assert state(harness, "k", "Signup") == {}
    reader = harness.invoke(workflow_shared("k"))
    harness.effects(reader, peek_promise(1, "p"))
    assert harness.last(reader) == "void"
    harness.check()


@pytest.mark.parametrize("end", ["output", "kill"])
def test_workflow_run_without_retention_is_deleted(end: str) -> None:
    harness = EngineHarness()
    flow = harness.invoke(workflow("k"), retention=(0, 0))
    harness.effects(flow, set_state(b"a", b"1"), resolve_promise(1, "p", b"x"))
    if end == "kill":
        harness.operate(Kill, flow)
    else:
        harness.end(flow, output())
    assert state(harness, "k", "Signup") == {}
    again = harness.invoke(workflow("k"), id=flow)
    harness.effects(again, peek_promise(1, "p"))
    assert harness.last(again) == "void"
    harness.check()


def test_purge_of_other_invocations_keeps_state() -> None:
    harness = EngineHarness()
    counter, reader = harness.invoke(exclusive("k")), harness.invoke(workflow_shared("k"))
    harness.end(counter, set_state(b"a", b"1"), output())
    harness.effects(reader, resolve_promise(1, "p", b"x"))
    harness.end(reader, output())
    harness.operate(Purge, counter)
    harness.operate(Purge, reader)
    assert state(harness, "k") == {b"a": b"1"}
    peeker = harness.invoke(workflow_shared("k"))
    harness.effects(peeker, peek_promise(1, "p"))
    assert result_text(harness.notification(peeker, 2)) == "value x"


def test_kill_of_workflow_run_keeps_promises() -> None:
    harness = EngineHarness()
    flow, other = harness.invoke(workflow("k")), harness.invoke(OTHER)
    harness.effects(flow, resolve_promise(1, "p", b"x"))
    harness.operate(Kill, flow)
    reader = harness.invoke(workflow_shared("k"))
    harness.effects(reader, peek_promise(1, "p"))
    assert harness.last(reader) == "value x"
    assert harness.status(other) == "invoked"
