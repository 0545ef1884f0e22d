"""A failure that has expired stays for operators, and is gone for callers and handlers."""

import pytest
from msgspec.structs import replace
from tests.engine import entries as e
from tests.engine.engine_harness import PIN, EngineHarness, upgraded
from tests.engine.entries import DAY_MS
from tests.engine.hook_calls import calls, hook
from tests.engine.lifecycle_steps import continuation

from perdure.core.hashing import workflow_invocation_id
from perdure.core.ids import InvocationId, make_invocation_id, partition_key_of
from perdure.core.limits import ARCHIVE_CHARGE_BYTES_MIN, LATE_ANSWER_MS, MIB
from perdure.engine import statistics
from perdure.engine.commands.actions import Accepted, ArchiveFull, OperatorResult, Outcome, Rejected
from perdure.engine.commands.apply_version import (
    APPLY_VERSION,
    ARCHIVED_FAILURES,
    REPLACED_FAILURES,
    RESERVED_ARCHIVE,
    VERSIONS,
)
from perdure.engine.commands.commands import (
    AdoptRules,
    Cancel,
    ClaimKey,
    Command,
    Invoke,
    Kill,
    Purge,
    RaiseApplyVersion,
    RequestResult,
    Rerun,
    Restart,
    SignalOnce,
    decode_command,
)
from perdure.engine.commands.effects import Append
from perdure.engine.commands.erasure_commands import Erase, EraseState
from perdure.engine.commands.stored_commands import encode_stored_command
from perdure.engine.invocations.notifications import input_entry
from perdure.engine.invocations.replaced_failures import find_replaced
from perdure.engine.invocations.workflow_uses import resolve_key
from perdure.engine.objects import get_state, peek_promise
from perdure.engine.tables.coalescing import CoalescingOptions
from perdure.engine.tables.invocations import (
    CallerSink,
    Completed,
    FlowControl,
    Source,
    SourceKind,
    Success,
    Target,
    archived_until_ms,
)
from perdure.engine.tables.keys import object_group
from perdure.engine.tables.labels import label_prefix
from perdure.engine.tables.ruleset import Rule, hook_key
from perdure.engine.tables.table_rows import TableId
from perdure.engine.tables.unique import OnConflict
from perdure.engine.tables.workflow_uses import ReusableKind
from perdure.node.ingress.awakeables import make_signal
from perdure.node.partition.gateway import find_invocation
from perdure.proto.frames import MessageType as T

WEEK_MS = 7 * DAY_MS
ONCE = e.workflow("k")
REUSED = replace(ONCE, kind=ReusableKind.START.value)
KEY_ID = workflow_invocation_id(ONCE.service, "k")
GROUP = object_group(ONCE.service, "k")
LABELS = (("customer", "a"),)


def propose(harness: EngineHarness, command: Command) -> Outcome:
    outcome = harness.propose(command, harness.partitions[0])
    harness.deliver_messages()
    return outcome


def make_call(harness: EngineHarness, target: Target = e.SERVICE, **fields) -> Invoke:
    id = KEY_ID if target == ONCE else harness.new_id()
    if target == REUSED:
        id = make_invocation_id(partition_key_of(KEY_ID), harness.serial)
    source, entry = Source(SourceKind.INGRESS), input_entry([], b"")
    call = Invoke(id, target, source, None, 0, None, DAY_MS, DAY_MS, entry)
    return replace(call, **{"failure_retention_ms": WEEK_MS, **fields})


def start(harness: EngineHarness, target: Target = e.SERVICE, **fields) -> InvocationId:
    call = make_call(harness, target, **fields)
    assert isinstance(propose(harness, call), Accepted)
    return call.id


def fail(harness: EngineHarness, id: InvocationId, *effects: Append) -> InvocationId:
    harness.end(id, *effects, e.output_failure(500, "no"))
    return id


def archive(harness: EngineHarness, target: Target = e.SERVICE, **fields) -> InvocationId:
    """Returns an archived failure. If it is a workflow, it has state and a resolved promise."""
    effects = (e.set_state(b"s", b"old"), e.resolve_promise(1, "p", b"old"))
    id = fail(harness, start(harness, target, **fields), *(effects if target.key else ()))
    harness.advance(DAY_MS)
    assert is_archived(harness, id)
    return id


def is_archived(harness: EngineHarness, id: InvocationId) -> bool:
    row = harness.row(id)
    return isinstance(row, Completed) and row.is_archived


def rerun(harness: EngineHarness, id: InvocationId, cut: int = 0, **fields) -> Outcome:
    """Reruns an invocation under its own ID, by default from just before its output."""
    row = harness.row(id)
    cut = cut or row.progress.journal_length - 1
    command = Rerun(id, row.spec.accepted_lsn, id, cut, PIN, DAY_MS, DAY_MS)
    return propose(harness, replace(command, **{"failure_retention_ms": WEEK_MS, **fields}))


def call_with_archive(harness: EngineHarness) -> tuple[InvocationId, InvocationId]:
    """Returns a caller and its running callee."""
    caller, callee = start(harness), harness.new_id()
    call = e.call(2, callee, e.OTHER)
    harness.effects(caller, replace(call, call=replace(call.call, failure_retention_ms=WEEK_MS)))
    return caller, callee


def in_shared_handler(harness: EngineHarness, command: Append) -> InvocationId:
    harness.effects(id := harness.invoke(e.workflow_shared("k")), command)
    return id


def workflow_data(harness: EngineHarness) -> tuple[bytes | None, bytes | None]:
    """Returns the state and the promise that the workflow's handlers see."""
    store = harness.partitions[0].store
    result = peek_promise(store, GROUP, "p")
    return get_state(store, GROUP, b"s"), result and result.value


def check_nothing_remains(harness: EngineHarness) -> None:
    for wait_ms in (WEEK_MS, WEEK_MS, LATE_ANSWER_MS):
        harness.advance(wait_ms)
    left = {TableId(key[0]) for key in harness.partitions[0].tables()}
    assert left <= {TableId.META, TableId.SEQUENCES, TableId.STATISTICS}
    harness.check()


# --- What is archived -----------------------------------------------------------------------------


@pytest.mark.parametrize("target", [e.SERVICE, ONCE, REUSED])
@pytest.mark.parametrize("period_ms", [WEEK_MS, -WEEK_MS])
def test_failure_stays_until_a_week_after_its_end(target, period_ms) -> None:
    harness = upgraded()
    ended_ms, id = harness.now_ms, archive(harness, target, failure_retention_ms=period_ms)
    assert archived_until_ms(harness.row(id)) == ended_ms + WEEK_MS
    harness.advance(6 * DAY_MS - 1)
    assert (harness.result(id).message, harness.journal(id)[0]) == ("no", "Input")
    harness.advance(1)
    assert harness.row(id) is None
    check_nothing_remains(harness)


def test_only_failures_and_missed_deadlines_are_archived() -> None:
    harness = upgraded()
    succeeded, cancelled, killed, looped = (start(harness) for _ in range(4))
    late = start(harness, execute_at_ms=harness.now_ms + 20, deadline_ms=harness.now_ms + 10)
    unset = fail(harness, start(harness, failure_retention_ms=0))
    short = fail(harness, start(harness, failure_retention_ms=1000))
    harness.end(looped, continuation())
    for id in (succeeded, looped):
        harness.end(id, e.output())
    harness.operate(Cancel, cancelled)
    harness.end(cancelled, e.output_failure(409, "cancelled"))
    harness.operate(Kill, killed)
    harness.advance(10)
    harness.advance(1000)
    assert harness.journal(short)  # A shorter period doesn't shorten the retention.
    harness.advance(DAY_MS)
    assert not any(map(harness.row, (succeeded, cancelled, killed, looped, unset, short)))
    assert is_archived(harness, late)


@pytest.mark.parametrize("kind", ["continued", "rerun", "restarted"])
def test_successful_rerun_is_archived(kind) -> None:
    harness = upgraded()
    id = archive(harness)
    new_id = id if kind == "continued" else harness.new_id()
    if kind == "restarted":
        propose(harness, Restart(id, new_id, 0, None, DAY_MS, DAY_MS, failure_retention_ms=WEEK_MS))
    else:
        rerun(harness, id, new_id=new_id, continues=kind == "continued")
    harness.end(new_id, continuation())
    harness.end(new_id, e.output())
    harness.advance(DAY_MS)
    assert is_archived(harness, new_id)
    check_nothing_remains(harness)


@pytest.mark.parametrize("retention", [(0, 0), (DAY_MS, 0), (DAY_MS, 1000), (2 * WEEK_MS, 1000)])
def test_journal_is_kept_despite_a_shorter_retention(retention) -> None:
    harness = upgraded()
    fields = {"completion_retention_ms": retention[0], "journal_retention_ms": retention[1]}
    id, success = fail(harness, start(harness, **fields)), start(harness, **fields)
    harness.end(success, e.output())
    assert is_archived(harness, id) == (not retention[0])
    harness.advance(WEEK_MS - 1)
    assert (harness.journal(id), harness.journal(success)) == (["Input", "Output"], [])
    harness.advance(1)
    assert harness.journal(id) == []
    check_nothing_remains(harness)


def fail_by_default(harness: EngineHarness, size: int = 0, **fields) -> InvocationId:
    entry = input_entry([], bytes(size))
    return fail(harness, start(harness, input=entry, failure_retention_ms=-WEEK_MS, **fields))


def charged_bytes(harness: EngineHarness) -> int:
    return sum(
        row.archived_bytes for _, row in harness.partitions[0].store.daily_totals.scan(b"", 99)
    )


@pytest.fixture
def small_allowance(monkeypatch) -> None:
    """Leaves room for two small failures a day."""
    monkeypatch.setattr(statistics, "ARCHIVE_BYTES_PER_DAY_MAX", 2 * ARCHIVE_CHARGE_BYTES_MIN)


def test_allowance_limits_only_the_default_and_is_reported_once_a_day(small_allowance) -> None:
    harness = upgraded()
    for _ in range(2):
        ids = [fail_by_default(harness) for _ in range(4)]
        others = [fail_by_default(harness, target=e.OTHER), fail(harness, start(harness))]
        assert [bool(archived_until_ms(harness.row(id))) for id in ids] == [
            True,
            True,
            False,
            False,
        ]
        reports = [each for each in harness.take_actions() if isinstance(each, ArchiveFull)]
        assert reports == [ArchiveFull(e.SERVICE.handler_name(), harness.now_ms // DAY_MS)]
        harness.advance(DAY_MS)
        assert [*map(harness.status, ids)] == ["completed", "completed", "free", "free"]
        assert all(is_archived(harness, id) for id in others)
    check_nothing_remains(harness)


def test_refused_failure_without_retention_leaves_nothing(small_allowance) -> None:
    harness, none = upgraded(), {"completion_retention_ms": 0, "journal_retention_ms": 0}
    ids = [fail_by_default(harness, **none) for _ in range(3)]
    assert [*map(harness.status, ids)] == ["completed", "completed", "free"]
    check_nothing_remains(harness)


def test_longer_journal_is_charged(small_allowance) -> None:
    harness = upgraded()
    ids = [fail_by_default(harness, completion_retention_ms=2 * WEEK_MS) for _ in range(3)]
    harness.advance(DAY_MS)
    assert [bool(harness.journal(id)) for id in ids] == [True, True, False]
    assert all(map(harness.result, ids))


def test_failure_that_is_retained_anyway_costs_nothing() -> None:
    harness = upgraded()
    fail_by_default(harness, completion_retention_ms=WEEK_MS, journal_retention_ms=WEEK_MS)
    assert charged_bytes(harness) == 0


@pytest.mark.parametrize("keeps_id", [True, False])
def test_only_a_rerun_with_another_id_is_charged_again(keeps_id) -> None:
    harness = upgraded()
    id = fail_by_default(harness)
    new_id = id if keeps_id else harness.new_id()
    rerun(harness, id, new_id=new_id, continues=keeps_id, failure_retention_ms=-WEEK_MS)
    fail(harness, new_id)
    harness.advance(DAY_MS)
    assert is_archived(harness, new_id)
    assert charged_bytes(harness) == ARCHIVE_CHARGE_BYTES_MIN * (1 if keeps_id else 2)


@pytest.mark.parametrize(("is_upgraded", "size"), [(False, 1024), (True, 8192)])
def test_failure_that_ended_at_version_12_is_charged_when_it_expires(is_upgraded, size) -> None:
    harness = upgraded(version=RESERVED_ARCHIVE - 1)
    id = fail_by_default(harness)
    assert charged_bytes(harness) == 0
    if is_upgraded:
        propose(harness, RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]))
    harness.advance(DAY_MS)
    assert (is_archived(harness, id), charged_bytes(harness)) == (True, size)


@pytest.mark.slow
@pytest.mark.parametrize("version", [RESERVED_ARCHIVE - 1, RESERVED_ARCHIVE])
def test_version_12_keeps_its_smaller_allowance(version) -> None:
    harness = upgraded(version=version)
    id = fail_by_default(harness, 8 * MIB)
    harness.advance(DAY_MS)
    assert is_archived(harness, id) == (version == RESERVED_ARCHIVE)


@pytest.mark.parametrize("version", [ARCHIVED_FAILURES - 1, ARCHIVED_FAILURES])
def test_calls_from_before_the_upgrade_are_never_archived(version) -> None:
    harness, is_supported = upgraded(version=version), version >= ARCHIVED_FAILURES
    rule = hook("failed", handlers=(e.OTHER.handler_name(),), failure_retention_ms=WEEK_MS)
    propose(harness, AdoptRules(1, ((hook_key("failures"), rule),), ()))
    caller, callee = call_with_archive(harness)
    assert bool(harness.entries(caller)[1][1].call.failure_retention_ms) == is_supported
    stored = decode_command(encode_stored_command(make_call(harness), version))
    assert bool(stored.failure_retention_ms) == is_supported
    rerun(harness, fail(harness, start(harness)), new_id=(repeated := harness.new_id()))
    propose(harness, RaiseApplyVersion(APPLY_VERSION, VERSIONS[APPLY_VERSION]))
    ids = [fail(harness, id) for id in (callee, caller, repeated)]
    ids.append(fail(harness, calls(harness)[0]))
    harness.advance(DAY_MS)
    assert [is_archived(harness, id) for id in ids] == [is_supported] * 4


# --- What programs see ----------------------------------------------------------------------------


def test_archived_failure_is_unknown() -> None:
    harness = upgraded()
    id, reader = archive(harness), harness.invoke()
    assert find_invocation(harness.partitions[0].store, id) is None
    assert propose(harness, ClaimKey(harness.new_id(), reader, id, is_lookup=True)) is None
    for command in (Cancel(id), Kill(id), SignalOnce(make_signal(id, "paid", True, b""), b"key")):
        assert propose(harness, command) is OperatorResult.NOT_FOUND
    for command in (e.attach(1, id), e.get_output(2, id)):
        harness.effects(reader, command)
        assert harness.last(reader).startswith("failure 404")
    assert is_archived(harness, id)


@pytest.mark.parametrize(
    "options",
    [
        None,
        CoalescingOptions(b"unique", 0, 0, 0, on_conflict=OnConflict.JOIN, repeatable_ms=DAY_MS),
        CoalescingOptions(b"debounce", 0, 0, 0, repeatable_ms=DAY_MS),
    ],
)
def test_call_with_the_same_key_replaces_it(options) -> None:
    harness = upgraded()
    call = make_call(harness, idempotency_key="nightly", coalescing=options)
    for _ in range(2):
        assert isinstance(propose(harness, call), Accepted)
        harness.advance(1)
        assert (harness.status(call.id), harness.journal(call.id)) == ("invoked", ["Input"])
        fail(harness, call.id)
        harness.advance(DAY_MS)
    harness.advance(5 * DAY_MS)  # The first failure's timer must not delete the second.
    assert is_archived(harness, call.id)
    check_nothing_remains(harness)


def replace_failure(harness: EngineHarness, target: Target) -> tuple[InvocationId, InvocationId]:
    """Returns the IDs of a new run, and of the record of the failure that it has replaced."""
    id = archive(harness, target, labels=LABELS)
    assert isinstance(propose(harness, replace(make_call(harness, target), id=id)), Accepted)
    return id, find_replaced(harness.partitions[0].store, id, harness.row(id).spec)


@pytest.mark.parametrize("target", [e.SERVICE, ONCE, REUSED])
def test_replaced_failure_is_listed_for_the_rest_of_its_week(target) -> None:
    harness = upgraded()
    id, record = replace_failure(harness, target)
    harness.end(id, e.output())
    harness.advance(6 * DAY_MS - 1)
    row, result = harness.row(record), harness.partitions[0].store.results.get(record)
    assert (row.rerun_as, row.spec.labels, result.message) == (id, LABELS, "no")
    assert (harness.row(id), harness.journal(record)) == (None, [])
    harness.advance(1)
    assert harness.row(record) is None
    check_nothing_remains(harness)


@pytest.mark.parametrize("is_erased", [False, True])
@pytest.mark.parametrize("target", [ONCE, REUSED])
def test_deleting_a_replaced_failure_spares_the_new_workflow(target, is_erased) -> None:
    harness = upgraded()
    id, record = replace_failure(harness, target)
    harness.end(id, e.set_state(b"s", b"new"), e.output())
    erasure = Erase(record, label_prefix(*LABELS[0]), "customer")
    propose(harness, erasure if is_erased else Purge(record))
    assert (harness.row(record), workflow_data(harness)[0]) == (None, b"new")
    assert TableId.LABELS not in {TableId(key[0]) for key in harness.partitions[0].tables()}
    check_nothing_remains(harness)


@pytest.mark.parametrize("is_killed", [False, True])
def test_replaced_failure_is_unresolved_again_only_if_the_new_run_is_stopped(is_killed) -> None:
    harness = upgraded()
    id, record = replace_failure(harness, ONCE)
    propose(harness, Kill(id)) if is_killed else fail(harness, id)
    assert harness.row(record).rerun_as == (None if is_killed else id)


def test_replaced_failure_leaves_no_record_until_the_upgrade_is_complete() -> None:
    assert replace_failure(upgraded(1, REPLACED_FAILURES - 1), ONCE)[1] is None


def test_call_that_a_full_queue_rejects_replaces_nothing() -> None:
    harness, flow = upgraded(), FlowControl("mail", "")
    id = archive(harness, flow=flow)
    harness.set_rules(mail=Rule(1, queue=1))
    for _ in range(2):
        start(harness, flow=flow)
    assert isinstance(propose(harness, replace(make_call(harness, flow=flow), id=id)), Rejected)
    assert is_archived(harness, id)
    assert harness.journal(id) == ["Input", "Output"]


def test_call_that_had_joined_it_starts_afresh() -> None:
    harness = upgraded()
    options = CoalescingOptions(b"u", 0, 0, 0, on_conflict=OnConflict.JOIN, repeatable_ms=DAY_MS)
    first, second = start(harness, coalescing=options), make_call(harness, coalescing=options)
    assert propose(harness, second) == Accepted(0, first)
    harness.advance(1000)
    fail(harness, first)
    harness.advance(DAY_MS)
    assert propose(harness, second) == Accepted(0, second.id)
    assert is_archived(harness, first)


@pytest.mark.parametrize("target", [ONCE, REUSED])
def test_workflow_key_looks_unused(target) -> None:
    harness = upgraded()
    archive(harness, target)
    assert workflow_data(harness) == (None, None)
    assert resolve_key(harness.partitions[0].store, KEY_ID) is None
    query = make_call(harness, replace(e.workflow_shared("k"), kind=ReusableKind.QUERY.value))
    assert propose(harness, query) is OperatorResult.NOT_FOUND


@pytest.mark.parametrize(("first", "answer"), [(ONCE, None), (REUSED, b"new")])
def test_next_start_gets_only_an_answer_that_it_could_not_have_used(first, answer) -> None:
    harness = upgraded()
    archive(harness, first)
    in_shared_handler(harness, e.resolve_promise(1, "p", b"new"))
    harness.effects(id := start(harness, ONCE), e.get_promise(1, "p"), e.set_state(b"s", b"new"))
    assert workflow_data(harness) == (b"new", answer)
    harness.advance(WEEK_MS)
    assert (harness.status(id), workflow_data(harness)) == ("invoked", (b"new", answer))


def test_answers_expire_with_it_and_later_ones_are_refused() -> None:
    harness = upgraded()
    archive(harness, ONCE)
    in_shared_handler(harness, e.resolve_promise(1, "p", b"new"))
    harness.advance(WEEK_MS)
    late = in_shared_handler(harness, e.resolve_promise(1, "p", b"late"))
    assert ("not running" in harness.last(late), workflow_data(harness)) == (True, (None, None))


def test_erasing_a_key_frees_it_after_its_workflow_has_gone() -> None:
    harness = upgraded()
    archive(harness, ONCE)
    harness.advance(WEEK_MS)
    propose(harness, EraseState(ONCE.service, ONCE.key))
    in_shared_handler(harness, e.resolve_promise(1, "p", b"early"))
    assert workflow_data(harness) == (None, b"early")


@pytest.mark.parametrize(("first", "second"), [(ONCE, REUSED), (REUSED, ONCE), (REUSED, REUSED)])
def test_newer_workflow_supersedes_it_even_after_expiring(first, second) -> None:
    harness = upgraded()
    id = archive(harness, first)
    harness.end(start(harness, second), e.output())
    for _ in range(2):
        assert rerun(harness, id) is OperatorResult.SUPERSEDED
        harness.advance(DAY_MS)
    check_nothing_remains(harness)


def test_after_data_loss_only_its_own_call_gets_its_result() -> None:
    harness = upgraded()
    _, callee = call_with_archive(harness)
    own, other = harness.row(callee).spec.sink, harness.invoke()
    fail(harness, callee)
    harness.advance(DAY_MS)
    call = make_call(harness, e.OTHER, id=callee)
    propose(harness, RequestResult(callee, own, wait=True, call=call))
    assert is_archived(harness, callee)
    sink = CallerSink(other, harness.row(other).spec.accepted_lsn, 2, T.CALL_COMPLETION)
    propose(harness, RequestResult(callee, sink, wait=True, call=replace(call, sink=sink)))
    assert harness.status(callee) == "invoked"


# --- What operators can do ------------------------------------------------------------------------


@pytest.mark.parametrize("target", [ONCE, REUSED])
def test_continued_workflow_gets_its_key_back(target) -> None:
    harness = upgraded()
    id = archive(harness, target)
    waiting = in_shared_handler(harness, e.get_promise(1, "p"))
    in_shared_handler(harness, e.resolve_promise(1, "q", b"new"))
    assert rerun(harness, id, continues=True) == Accepted(0)
    store = harness.partitions[0].store
    assert (workflow_data(harness), resolve_key(store, KEY_ID)) == ((b"old", b"old"), id)
    assert peek_promise(store, GROUP, "q") == Success(b"new")
    assert "old" in harness.last(waiting)
    assert store.archived_state.is_empty(id)
    assert store.archived_promises.is_empty(id)
    harness.check()


@pytest.mark.parametrize(("cut", "expected"), [(0, (b"old", b"old")), (1, (None, b"new"))])
def test_archived_result_wins_unless_the_rerun_discards_it(cut, expected) -> None:
    harness = upgraded()
    id = archive(harness, ONCE)
    in_shared_handler(harness, e.resolve_promise(1, "p", b"new"))
    rerun(harness, id, cut)
    assert workflow_data(harness) == expected


def test_continued_caller_gets_the_result_of_an_archived_rerun() -> None:
    harness = upgraded()
    caller, callee = call_with_archive(harness)
    fail(harness, callee)
    fail(harness, caller)
    rerun(harness, callee, continues=True)
    harness.end(callee, e.output(b"fixed"))
    harness.advance(DAY_MS)
    assert is_archived(harness, callee)
    rerun(harness, caller, 3, continues=True)
    assert "fixed" in harness.last(caller)


@pytest.mark.parametrize("is_erased", [False, True])
def test_purge_and_erasure_delete_its_newer_answers(is_erased) -> None:
    harness = upgraded()
    id = archive(harness, ONCE, labels=LABELS)
    harness.end(in_shared_handler(harness, e.resolve_promise(1, "p", b"new")), e.output())
    propose(harness, Erase(id, label_prefix(*LABELS[0]), "customer") if is_erased else Purge(id))
    assert (harness.row(id), workflow_data(harness)[1]) == (None, None)
    left = {TableId(key[0]) for key in harness.partitions[0].tables()}
    assert not left & {TableId.ARCHIVED_STATE, TableId.ARCHIVED_PROMISES}
