"""Prepares the command for a rerun or restart, runs its checks, and proposes it."""

from typing import NamedTuple

import msgspec

from perdure.admin.api.http.context import Context
from perdure.admin.api.invocations.deployment_choice import KEEP, LATEST, repin
from perdure.admin.api.invocations.rejections import explain_rejection
from perdure.admin.api.reruns.safety.killed_sends import check_killed_sends
from perdure.admin.api.reruns.safety.owed_compensations import check_compensations
from perdure.admin.api.reruns.safety.repeated_calls import find_original
from perdure.admin.api.reruns.safety.rerun_points import (
    After,
    Cut,
    Point,
    find_cut,
    keeps_cancellation,
)
from perdure.admin.api.reruns.safety.stale_state import check_state
from perdure.admin.api.reruns.safety.undone_calls import check_undone_calls
from perdure.core.entropy import ulid
from perdure.core.errors import (
    BadRequest,
    Conflict,
    Gone,
    NotFound,
    PerdureError,
    TooEarly,
    Unprocessable,
)
from perdure.core.ids import (
    InvocationId,
    format_invocation_id,
    make_invocation_id,
    partition_key_of,
)
from perdure.core.structured_logging import logger
from perdure.engine.commands.actions import OperatorResult
from perdure.engine.commands.apply_version import (
    KEPT_IDENTITY,
    LIFECYCLE,
    RERUNS_KEEP_CANCELLATION,
    RUNS,
)
from perdure.engine.commands.commands import (
    CurrentOptions,
    Rerun,
    Restart,
)
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Inboxed,
    Invocation,
    Pin,
    Scheduled,
    Spec,
    Started,
)
from perdure.engine.tables.keys import index_suffix
from perdure.node.registry.catalogue import Route
from perdure.node.registry.rerun_options import options_for_rerun

log = logger("admin")

_WORKFLOWS = (HandlerKind.WORKFLOW_RUN, HandlerKind.WORKFLOW_SHARED)


class _Plan(NamedTuple):
    """How many journal entries a rerun retains, and which code replays them."""

    cut: int
    keeps_cancellation: bool
    pin: Pin | None
    serving: Route | None


async def restart(
    context: Context, target: InvocationId, from_index: int, deployment: str, force: bool = False
) -> InvocationId:
    """Restarts a completed invocation after the entry ``from_index``, and returns the new ID.

    Raises:
        NotFound, TooEarly, Conflict, Unprocessable, Gone: The invocation can't be restarted.
        BadRequest: The index is out of range, or the deployment is incompatible.
    """
    text, key = format_invocation_id(target), partition_key_of(target)
    store = context.gateway.store(key)
    row = _completed(store.invocations.get(target), text)
    spec = row.spec
    if spec.target.kind in _WORKFLOWS:
        raise Unprocessable(
            f"{text} belongs to a workflow, which can't be restarted as new. To replace its run, "
            "pass from_step, or from_entry=0 to run it from the start"
        )
    if store.journal.get(target, index_suffix(0)) is None:
        raise Gone(f"the journal of {text} is no longer retained, so its input is unavailable")
    if from_index >= row.progress.journal_length:
        raise BadRequest(
            f"from={from_index}: the journal's last entry is {row.progress.journal_length - 1}"
        )
    route = context.registry.catalogue.latest(spec.target.service, spec.target.handler)
    pin, serving = _choose_code(context, row, from_index + 1, deployment)
    is_perdure_sdk = serving is not None and serving.is_perdure_sdk
    if from_index and is_perdure_sdk:
        plan = _plan(context, target, row, After(from_index), deployment)
        if plan.keeps_cancellation:  # ``Restart`` can't express this.
            raise Unprocessable(
                f"from={from_index} would resume the compensations of {text} without its "
                "cancellation: name the compensation with --from-step (from_step in the admin API)"
            )
        from_index = min(from_index, plan.cut - 1)  # A step is repeated with its announcement.
    completion_ms, journal_ms, failure_ms = (
        route.effective.retention(spec.target.kind, False)
        if route is not None
        else (spec.completion_retention_ms, spec.journal_retention_ms, spec.failure_retention_ms)
    )
    fresh = make_invocation_id(key, ulid(context.clock.now_ms(), context.entropy))
    command = Restart(
        *(target, fresh, from_index, pin, completion_ms, journal_ms),
        keeps_awakeables=is_perdure_sdk,
        failure_retention_ms=failure_ms,
    )
    if route is not None:
        options = _current_options(context, target, spec, route)
        command = msgspec.structs.replace(command, options=options)
    await _check_cleanup(context, command, from_index + 1, force)
    outcome = await context.propose(command, key)
    if outcome is OperatorResult.NOT_RESTARTABLE:
        raise Unprocessable(
            f"{text} can't be restarted with from={from_index}: an earlier step has no result, or "
            "was recorded with service protocol 5"
        )
    if isinstance(outcome, OperatorResult):
        raise explain_rejection(target, "restart-as-new", outcome)
    log.info("admin.invocation.restarted", id=text, new_id=format_invocation_id(fresh))
    return fresh


async def rerun(
    context: Context,
    target: InvocationId,
    point: str | int | Cut,
    deployment: str,
    checked: Completed | None = None,
    input: bytes | None = None,
    may_interrupt: bool = False,
    force: bool = False,
    from_failure: bool = False,
) -> InvocationId | None:
    """Reruns an invocation, and returns the ID of the new run.

    Args:
        point: The step name or journal index to rerun from.
        checked: For a bulk retry, the run that it has found safe to repeat. If that has been rerun
            or has continued in the meantime, the function returns None.
        input: A replacement for the original input.
        may_interrupt: Whether to allow an invocation that hasn't completed.
        force: Whether to disregard compensations that have failed or may yet run.
        from_failure: Whether the invocation is being continued, so that its caller may attach.

    Raises:
        NotFound, TooEarly, Conflict, Unprocessable, Gone: The invocation can't be rerun.
        BadRequest: The point isn't in the journal, or the deployment is incompatible.
        NotImplementedHere: Some nodes haven't been upgraded yet.
    """
    context.gateway.check_version(RUNS, "reruns and retries")
    text, key = format_invocation_id(target), partition_key_of(target)
    row = context.gateway.store(key).invocations.get(target)
    is_retry = checked is not None
    if checked is not None and row is not None and not _is_unchanged(row, checked):
        return None
    if may_interrupt and isinstance(row, Started):
        context.gateway.check_version(LIFECYCLE, "reruns of unfinished invocations")
    else:
        row = _completed(row, text)
    command = _make_rerun(context, target, row, point, deployment)
    command = msgspec.structs.replace(command, is_retry=is_retry, input=input)
    if from_failure:
        is_called = find_original(context.gateway.store(key), target, row)[1].spec.sink is not None
        command = msgspec.structs.replace(command, serves_caller=is_called, keeps_callers=True)
        await check_killed_sends(context, command.id, command.cut)
    if is_retry:  # A bulk retry has already finished the compensations.
        await check_undone_calls(context, command.id, command.cut)
    else:
        await _check_cleanup(context, command, command.cut, force)
    outcome = await context.propose(command, key)
    is_outdated = outcome in (OperatorResult.COMPLETED, OperatorResult.NOT_COMPLETED)
    if is_retry and (is_outdated or outcome is OperatorResult.SUPERSEDED):
        return None  # another request won the race, or the workflow has been started again
    if command.interrupts and is_outdated:
        raise Conflict(f"the run of {text} has just ended: check its status before you rerun it")
    if isinstance(outcome, OperatorResult):
        raise _rejection_of_rerun(target, outcome)
    log.info("admin.invocation.restarted", id=text, new_id=format_invocation_id(command.new_id))
    return command.new_id


async def check_retry(
    context: Context, target: InvocationId, row: Completed, deployment: str, point: Point = 0
) -> None:
    """Raises the error with which ``rerun`` would refuse a bulk retry, but changes nothing."""
    cut = _make_rerun(context, target, row, point, deployment).cut
    if cut > 1:
        await check_killed_sends(context, target, cut)
    await check_undone_calls(context, target, cut)


def _rejection_of_rerun(target: InvocationId, outcome: OperatorResult) -> PerdureError:
    text = format_invocation_id(target)
    if outcome is OperatorResult.JOURNAL_TOO_SHORT:
        return Gone(f"the journal of {text} is no longer retained, so its input is unavailable")
    if outcome is OperatorResult.NOT_RESTARTABLE:
        return Unprocessable(f"an earlier call of {text} never started: rerun from that call")
    return explain_rejection(target, "restart-as-new", outcome)


def _is_unchanged(row: Invocation, checked: Completed) -> bool:
    is_latest = isinstance(row, Completed) and row.rerun_as is None
    return is_latest and row.spec.accepted_lsn == checked.spec.accepted_lsn


async def _check_cleanup(context: Context, command: Rerun | Restart, cut: int, force: bool) -> None:
    has_sagas = command.keeps_awakeables  # Both are specific to perdure's SDK.
    is_cautious = has_sagas and not force
    if is_cautious:
        await check_compensations(context, command.id, cut)
        await check_killed_sends(context, command.id, cut)
    await check_undone_calls(context, command.id, cut, looks_ahead=is_cautious, force=force)


def _plan(
    context: Context, target: InvocationId, row: Started | Completed, point: Point, deployment: str
) -> _Plan:
    """Resolves a rerun's starting point, and checks that the entries before it can be retained."""
    if not row.progress.journal_length:
        text = format_invocation_id(target)
        raise Gone(f"the journal of {text} is no longer retained, so its input is unavailable")
    cut, stays_cancelled = 1, False
    if point != 0:
        store = context.gateway.store(partition_key_of(target))
        journal = [entry for _, entry in store.journal.scan(target)]
        cut = find_cut(journal, point)
        check_state(store, row, journal, cut)
        start = (point.compensation or cut) if isinstance(point, Cut) else cut
        if stays_cancelled := keeps_cancellation(journal, start):
            context.gateway.check_version(RERUNS_KEEP_CANCELLATION, "reruns of a cancelled saga")
    pin, serving = _choose_code(context, row, cut, deployment)
    if cut > 1 and serving is not None:
        _check_sdk(serving)
    if isinstance(point, Cut) and serving is not None and serving.ignores_step_origins:
        raise Conflict(
            f"deployment {serving.deployment_id} has an SDK older than 0.11.0, which would give "
            "the failed step a new idempotency key. Upgrade its workers, or register it again"
        )
    return _Plan(cut, stays_cancelled, pin, serving)


def _make_rerun(
    context: Context, target: InvocationId, row: Started | Completed, point: Point, deployment: str
) -> Rerun:
    cut, stays_cancelled, pin, serving = _plan(context, target, row, point, deployment)
    spec, key = row.spec, partition_key_of(target)
    route = context.registry.catalogue.latest(spec.target.service, spec.target.handler)
    if route is None or serving is None:
        raise Conflict(f"no deployment serves {spec.target.handler_name()}: register one")
    declared = spec.run.declared_input if spec.run is not None else None
    new_id, interrupts = target, not isinstance(row, Completed)
    continues = isinstance(point, Cut)
    keeps_identity = continues and context.gateway.store(key).apply_version >= KEPT_IDENTITY
    if not (keeps_identity or interrupts or spec.target.kind == HandlerKind.WORKFLOW_RUN):
        new_id = make_invocation_id(key, ulid(context.clock.now_ms(), context.entropy))
    has_key = keeps_identity and spec.idempotency_key is not None
    completion_ms, journal_ms, failure_ms = route.effective.retention(spec.target.kind, has_key)
    return Rerun(
        *(target, spec.accepted_lsn, new_id, cut, pin, completion_ms, journal_ms),
        failure_retention_ms=failure_ms,
        declared_input=declared or route.declared_input(spec.created_at_ms),
        keeps_awakeables=serving.is_perdure_sdk,
        options=_current_options(context, target, spec, route),
        interrupts=interrupts,
        keeps_cancellation=stays_cancelled,
        continues=continues,
    )


def _current_options(
    context: Context, target: InvocationId, spec: Spec, route: Route
) -> CurrentOptions:
    entry = context.gateway.store(partition_key_of(target)).journal.get(target, index_suffix(0))
    assert entry is not None, "the caller has checked that the journal is retained"
    return CurrentOptions(
        *options_for_rerun(context.registry.catalogue, route, spec, entry.payload)
    )


def _choose_code(
    context: Context, row: Started | Completed, cut: int, deployment: str
) -> tuple[Pin | None, Route | None]:
    """Returns the pin of a run that retains ``cut`` entries, and the route that will serve it."""
    catalogue, target = context.registry.catalogue, row.spec.target
    pin = _pin_to_restart_with(context, row, cut - 1, deployment)
    if pin is None and cut > 1:
        pin = row.progress.pin
    pinned = catalogue.pinned(pin.deployment_id, target.service, target.handler) if pin else None
    return pin, pinned or catalogue.latest(target.service, target.handler)


def _check_sdk(route: Route) -> None:
    if route.ignores_runs:
        raise Conflict(
            f"deployment {route.deployment_id} has an SDK older than 0.6.0, which would reuse the "
            "old run's idempotency keys and `once` rows. Upgrade and register it again, or rerun "
            "from the start"
        )


def _completed(row: Invocation | None, text: str) -> Completed:
    match row:
        case None:
            raise NotFound(f"there is no invocation {text}")
        case Completed():
            return row
        case Scheduled() | Inboxed():
            raise TooEarly(f"{text} has not started, so it can't be restarted")
        case _:
            raise Conflict(
                f"{text} is still running or waiting: cancel or kill it first, or rerun it with "
                "the interrupt option (interrupt=True, or --interrupt on the command line)"
            )


def _pin_to_restart_with(
    context: Context, row: Started | Completed, from_index: int, deployment: str
) -> Pin | None:
    """Returns the deployment to pin a restarted invocation to, or None to use the default.

    The default is the original deployment if steps are replayed, and the latest one otherwise.
    """
    pin = row.progress.pin
    if from_index > 0:
        if deployment == KEEP or pin is None:
            return None
        return repin(context, row.spec.target, pin.protocol_version, deployment)
    if deployment == LATEST:
        return None
    if deployment == KEEP:
        return pin
    return repin(context, row.spec.target, None, deployment)
