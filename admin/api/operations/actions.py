"""Operations on a single invocation, such as cancel, kill, purge, pause, resume and restart.

The operations are separate from their endpoints, so that batches and jobs can reuse them.
"""

from typing import NamedTuple

import msgspec

from perdure.admin.api.http import parameters
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.requests import (
    Request,
    Response,
    check_deployment_id,
    empty_response,
    parse_invocation,
)
from perdure.admin.api.http.routes import Success
from perdure.admin.api.rerun_safety.killed_sends import check_killed_sends
from perdure.admin.api.rerun_safety.owed_compensations import check_compensations
from perdure.admin.api.rerun_safety.repeated_calls import find_original
from perdure.admin.api.rerun_safety.rerun_points import (
    After,
    Cut,
    Point,
    find_cut,
    keeps_cancellation,
)
from perdure.admin.api.rerun_safety.stale_state import check_state
from perdure.admin.api.rerun_safety.undone_calls import check_undone_calls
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
from perdure.core.host_names import check_host
from perdure.core.ids import (
    InvocationId,
    format_invocation_id,
    make_invocation_id,
    partition_key_of,
)
from perdure.core.left_out import PAUSE_ADVICE
from perdure.core.structured_logging import logger
from perdure.engine.commands.actions import OperatorResult
from perdure.engine.commands.apply_version import (
    KEPT_IDENTITY,
    LIFECYCLE,
    RERUNS_KEEP_CANCELLATION,
    RUNS,
)
from perdure.engine.commands.commands import (
    Cancel,
    Command,
    CurrentOptions,
    FireTimers,
    Kill,
    Move,
    Pause,
    Purge,
    PurgeJournal,
    Rerun,
    Restart,
    Resume,
)
from perdure.engine.invocations.key_holders import find_predecessor
from perdure.engine.tables.invocations import (
    CancelReason,
    Completed,
    HandlerKind,
    Inboxed,
    Invocation,
    Invoked,
    Paused,
    Pin,
    Queued,
    Scheduled,
    Spec,
    Started,
    Suspended,
    Target,
)
from perdure.engine.tables.keys import index_suffix
from perdure.node.access.permissions import Permission
from perdure.node.invoker.session.session_statistics import is_backing_off, is_incompatible
from perdure.node.registry.catalogue import Route
from perdure.node.registry.manifest import PROTOCOL_VERSION_MAX
from perdure.node.registry.rerun_options import options_for_rerun

log = logger("admin")

KEEP, LATEST = "keep", "latest"
_JOURNAL_INDEX_MAX = 0xFFFF_FFFF
_HOST_CHARACTERS_MAX = 255
_WORKFLOWS = (HandlerKind.WORKFLOW_RUN, HandlerKind.WORKFLOW_SHARED)
VERBS: dict[str, type[Cancel | Kill | Purge | PurgeJournal | Pause]] = {
    "cancel": Cancel,
    "kill": Kill,
    "purge": Purge,
    "purge-journal": PurgeJournal,
    "pause": Pause,
}
ROUTES = Routes("invocations")
DEPLOYMENT = parameters.text("deployment", "`keep`, `latest` or a deployment ID.")
FROM = parameters.number(
    "from", "The index of the last journal entry to keep.", 0, _JOURNAL_INDEX_MAX, 0
)
FROM_STEP = parameters.text(
    "from_step",
    "The first step or call to run again, such as `charge`, `charge#2` or `charge#last`. "
    "Workflows are rerun under their own id.",
)
FROM_ENTRY = parameters.number(
    "from_entry",
    "Like `from_step`, but takes the journal index of a command. Use 0 to retain only the input.",
    0,
    _JOURNAL_INDEX_MAX,
    0,
)
INTERRUPT = parameters.flag(
    "interrupt",
    "Allow an unfinished invocation, which is stopped and rerun under its own id. Needs "
    "`from_step` or `from_entry`.",
)
FORCE = parameters.flag(
    "force",
    "Rerun even if a compensation has failed, or if the rerun would rely on work that may have "
    "been undone or killed.",
)
ACCEPT_ARGUMENTS = parameters.flag(
    "accept_arguments",
    "Reuse the recorded results, even if the code now passes their arguments to different steps or "
    "calls.",
)
MODE = parameters.choice("mode", "The action to perform.", ("cancel", "kill", "purge"), "cancel")
HOST = parameters.text("host", "The new host. By default, the next attempt chooses one.")
_DONE, _ACCEPTED = (
    Success(200),
    Success(202, meaning="The request was accepted and will take effect shortly."),
)


class Restarted(msgspec.Struct):
    """The ID of the invocation created by a restart."""

    new_invocation_id: str


class _Plan(NamedTuple):
    """How many journal entries a rerun retains, and which code replays them."""

    cut: int
    keeps_cancellation: bool
    pin: Pin | None
    serving: Route | None


# --- Actions ------------------------------------------------------------------------------------


async def act(context: Context, target: InvocationId, verb: str, is_bulk: bool = False) -> int:
    """Cancels, kills, purges or pauses an invocation, depending on ``verb`` (a key of ``VERBS``).

    Returns the HTTP status: 200 if the operation has taken effect, or 202 if it is still pending.

    If ``is_bulk`` is true, a cancellation doesn't interrupt cleanup that is already in progress.
    The same bulk operation may have started that cleanup by cancelling the invocation's caller.

    Raises:
        NotFound: The invocation doesn't exist.
        Conflict: The invocation's status doesn't allow the operation.
    """
    command = VERBS[verb](target)
    if is_bulk and isinstance(command, Cancel):
        command = Cancel(target, CancelReason.BULK)
    verdict = await _propose(context, target, command)
    if verdict is OperatorResult.DONE:
        return 200
    if verdict is OperatorResult.ACCEPTED:
        return 202
    raise _rejection(target, verb, verdict)


async def resume(
    context: Context, target: InvocationId, deployment: str, accepts_arguments: bool = False
) -> int:
    """Resumes an invocation.

    An invocation that is backing off or waiting for compatible code is retried immediately.

    Raises:
        NotFound: The invocation doesn't exist.
        Conflict, TooEarly: The invocation's status doesn't allow it to be resumed.
        BadRequest: The deployment is incompatible with the journal.
    """
    pin = _pin_to_resume_with(context, target, deployment) if deployment != KEEP else None
    verdict = await _propose(context, target, Resume(target, pin, accepts_arguments))
    if verdict is OperatorResult.NOT_STARTED:
        raise TooEarly(f"{format_invocation_id(target)} has not started, so it can't be resumed")
    if verdict is not OperatorResult.DONE:
        raise _rejection(target, "resume", verdict)
    run = context.gateway.session_of(target)
    if run is not None and (is_backing_off(run) or is_incompatible(run)):
        run.force_retry()
    return 200


async def start(context: Context, target: InvocationId) -> int:
    """Starts a scheduled invocation immediately, and returns the HTTP status 200.

    Raises:
        NotFound: The invocation doesn't exist.
        Conflict: The invocation isn't scheduled, or has to wait for another one.
    """
    text = format_invocation_id(target)
    store = context.gateway.store(partition_key_of(target))
    row = store.invocations.get(target)
    if row is None:
        raise NotFound(f"there is no invocation {text}")
    if not isinstance(row, Scheduled):
        raise Conflict(f"{text} has already started: only scheduled invocations can be started")
    if (predecessor := find_predecessor(store, target, row)) is not None:
        role = "is the previous debounced run" if row.group else "holds its unique key"
        raise Conflict(
            f"{text} can't start until {format_invocation_id(predecessor)} has finished. That "
            f"invocation {role}: wait for it, or cancel it"
        )
    timer = store.timers.start_key(target, row.spec)
    await context.propose(FireTimers([timer]), partition_key_of(target))
    log.info("admin.invocation.changed", verb="start", id=text)
    return 200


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
        raise _rejection(target, "restart-as-new", outcome)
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


def _rejection_of_rerun(target: InvocationId, outcome: OperatorResult) -> PerdureError:
    text = format_invocation_id(target)
    if outcome is OperatorResult.JOURNAL_TOO_SHORT:
        return Gone(f"the journal of {text} is no longer retained, so its input is unavailable")
    if outcome is OperatorResult.NOT_RESTARTABLE:
        return Unprocessable(f"an earlier call of {text} never started: rerun from that call")
    return _rejection(target, "restart-as-new", outcome)


def _is_unchanged(row: Invocation, checked: Completed) -> bool:
    is_latest = isinstance(row, Completed) and row.rerun_as is None
    return is_latest and row.spec.accepted_lsn == checked.spec.accepted_lsn


async def check_retry(
    context: Context, target: InvocationId, row: Completed, deployment: str, point: Point = 0
) -> None:
    """Raises the error with which ``rerun`` would refuse a bulk retry, but changes nothing."""
    cut = _make_rerun(context, target, row, point, deployment).cut
    if cut > 1:
        await check_killed_sends(context, target, cut)
    await check_undone_calls(context, target, cut)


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


# --- Endpoints ----------------------------------------------------------------------------------


def _add_verb(verb: str, summary: str) -> None:
    @ROUTES.add(
        "PATCH",
        f"/invocations/{{id}}/{verb}",
        permission=Permission.ACT,
        routing=by_invocation,
        returns=(_DONE,) if "purge" in verb else (_DONE, _ACCEPTED),
        errors=(400, 404, 409, 503),
        summary=summary,
        id=f"{verb.replace('-', '_')}_invocation",
    )
    async def endpoint(context: Context, request: Request) -> Response:
        target = parse_invocation(request.parameters["id"])
        return empty_response(await act(context, target, verb))


_add_verb("cancel", "Cancel an invocation, allowing its handler to clean up.")
_add_verb("kill", "Kill an invocation immediately, along with the invocations that it called.")
_add_verb("purge", "Purge a completed invocation.")
_add_verb("purge-journal", "Purge the journal of a completed invocation.")
_add_verb("pause", "Pause an invocation once its current step has been recorded.")


@ROUTES.add(
    "PATCH",
    "/invocations/{id}/resume",
    permission=Permission.ACT,
    routing=by_invocation,
    query=(DEPLOYMENT, ACCEPT_ARGUMENTS),
    errors=(400, 404, 409, 425, 501, 503),
)
async def resume_invocation(context: Context, request: Request) -> Response:
    """Resume an invocation. If it is backing off, it is retried immediately."""
    target = parse_invocation(request.parameters["id"])
    deployment = choose(request.get(DEPLOYMENT), KEEP)
    return empty_response(await resume(context, target, deployment, request.get(ACCEPT_ARGUMENTS)))


@ROUTES.add(
    "PATCH",
    "/perdure/invocations/{id}/start",
    permission=Permission.ACT,
    routing=by_invocation,
    errors=(400, 404, 409, 503),
)
async def start_invocation(context: Context, request: Request) -> Response:
    """Start a scheduled invocation now."""
    return empty_response(await start(context, parse_invocation(request.parameters["id"])))


@ROUTES.add(
    "PATCH",
    "/perdure/invocations/{id}/move",
    permission=Permission.ACT,
    routing=by_invocation,
    query=(HOST,),
    errors=(400, 404, 409, 503),
)
async def move_invocation(context: Context, request: Request) -> Response:
    """Move an invocation that is tied to one host, so that its next attempt runs on another."""
    target, host = parse_invocation(request.parameters["id"]), request.get(HOST) or ""
    if len(host) > _HOST_CHARACTERS_MAX or not host.isprintable():
        raise BadRequest(f"a host name is limited to {_HOST_CHARACTERS_MAX} printable characters")
    row = context.gateway.store(partition_key_of(target)).invocations.get(target)
    if row is None:
        raise _rejection(target, "move", OperatorResult.NOT_FOUND)
    if row.spec.host:
        try:
            host = check_host(host)
        except ValueError as error:
            raise BadRequest(
                f"{format_invocation_id(target)} was called on host {row.spec.host}, so it can "
                "only be moved to another named host: pass --to or ?host="
            ) from error
    elif isinstance(row, Scheduled | Inboxed) or not row.progress.host:
        text = format_invocation_id(target)
        raise Conflict(f"{text} has no host: its handler isn't sticky, or has yet to choose one")
    verdict = await _propose(context, target, Move(target, host))
    if verdict is not OperatorResult.DONE:
        raise _rejection(target, "move", verdict)
    if (session := context.gateway.session_of(target)) is not None:
        session.on_moved()
    return empty_response(200)


@ROUTES.add(
    "PATCH",
    "/invocations/{id}/restart-as-new",
    permission=Permission.ACT,
    routing=by_invocation,
    query=(FROM, FROM_STEP, FROM_ENTRY, DEPLOYMENT, INTERRUPT, FORCE),
    errors=(400, 404, 409, 410, 422, 425, 501, 503),
)
async def restart_invocation(context: Context, request: Request) -> Restarted:
    """Rerun a completed invocation as a new invocation, from a step or journal index."""
    target = parse_invocation(request.parameters["id"])
    may_interrupt, force = request.get(INTERRUPT), request.get(FORCE)
    given = [each.name for each in (FROM, FROM_STEP, FROM_ENTRY) if each.name in request.query]
    if len(given) > 1:
        raise BadRequest(f"specify only one of {' and '.join(given)}")
    if given and given != [FROM.name]:
        step = request.get(FROM_STEP)
        point = request.get(FROM_ENTRY) if step is None else step
        deployment = choose(request.get(DEPLOYMENT), LATEST)
        run = await rerun(
            context, target, point, deployment, may_interrupt=may_interrupt, force=force
        )
        assert run is not None, "only retries are skipped"
        return Restarted(format_invocation_id(run))
    if may_interrupt:
        raise BadRequest("interrupt needs from_step, or from_entry=0 to rerun from the start")
    from_index = request.get(FROM)
    # Replaying steps needs the code that recorded them, but any revision can take the input.
    usual = KEEP if from_index > 0 else LATEST
    deployment = choose(request.get(DEPLOYMENT), usual)
    fresh = await restart(context, target, from_index, deployment, force)
    return Restarted(format_invocation_id(fresh))


@ROUTES.add(
    "DELETE",
    "/invocations/{id}",
    permission=Permission.ACT,
    routing=by_invocation,
    query=(MODE,),
    status=202,
    meaning="The request was accepted and will take effect shortly.",
    errors=(400, 503),
    is_deprecated=True,
)
async def terminate_invocation(context: Context, request: Request) -> None:
    """Cancel, kill or purge an invocation. The response doesn't report the outcome."""
    target = parse_invocation(request.parameters["id"])
    await _propose(context, target, VERBS[request.get(MODE)](target))


# --- Rules --------------------------------------------------------------------------------------


async def _propose(context: Context, target: InvocationId, command: Command) -> OperatorResult:
    outcome = await context.propose(command, partition_key_of(target))
    assert isinstance(outcome, OperatorResult)
    if outcome in (OperatorResult.DONE, OperatorResult.ACCEPTED):
        verb = type(command).__name__.lower()
        log.info("admin.invocation.changed", verb=verb, id=format_invocation_id(target))
    return outcome


def _rejection(target: InvocationId, verb: str, verdict: OperatorResult) -> PerdureError:
    text = format_invocation_id(target)
    match verdict:
        case OperatorResult.NOT_FOUND:
            return NotFound(f"there is no invocation {text}")
        case OperatorResult.COMPLETED:
            return Conflict(f"{text} has completed: {verb} applies only to in-flight invocations")
        case OperatorResult.NOT_COMPLETED:
            return Conflict(
                f"{text} has not completed yet: {verb} applies only to completed invocations"
            )
        case OperatorResult.SUPERSEDED:
            return Conflict(
                f"{text} can't be rerun, because its workflow key has been used again since: "
                "start the workflow again instead"
            )
        case OperatorResult.KEY_HELD:
            return Conflict(
                f"{text} can't be restarted: another invocation holds its unique key, or is an "
                "unfinished run of its debounced group"
            )
        case _:
            return Conflict(
                f"{text} has not started yet: {verb} applies only to invocations that have started"
                + (f". {PAUSE_ADVICE}" if verb == "pause" else "")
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


def _pin_to_resume_with(context: Context, target: InvocationId, deployment: str) -> Pin | None:
    text = format_invocation_id(target)
    row = context.gateway.store(partition_key_of(target)).invocations.get(target)
    match row:
        case None:
            raise NotFound(f"there is no invocation {text}")
        case Completed():
            raise _rejection(target, "resume", OperatorResult.COMPLETED)
        case Invoked() | Queued() | Suspended() | Paused():
            pin = row.progress.pin
            if pin is None and deployment == LATEST:
                return None  # an unpinned invocation already uses the latest deployment
            if isinstance(row, Invoked | Queued):
                raise Conflict(
                    f"{text} is running or retrying: pause it first to change its deployment"
                )
            if pin is None:
                raise Conflict(f"{text} is not pinned: it will run on the latest deployment")
            return _repin(context, row.spec.target, pin.protocol_version, deployment)
        case _:
            return None  # if the invocation hasn't started, the command is rejected later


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
        return _repin(context, row.spec.target, pin.protocol_version, deployment)
    if deployment == LATEST:
        return None
    if deployment == KEEP:
        return pin
    return _repin(context, row.spec.target, None, deployment)


def _repin(context: Context, target: Target, version: int | None, choice: str) -> Pin:
    """Returns a ``Pin`` for the deployment ``choice``, which is ``latest`` or a deployment ID.

    The deployment must serve ``target`` and support ``version``, the protocol version of the
    existing journal. Pass None for a new journal, which gets the newest supported version.
    """
    catalogue = context.registry.catalogue
    route = (
        catalogue.latest(target.service, target.handler)
        if choice == LATEST
        else catalogue.pinned(choice, target.service, target.handler)
    )
    if route is None:
        raise BadRequest(f"deployment: {choice} doesn't serve {target.service}/{target.handler}")
    lower, upper = route.protocol_version_min, min(route.protocol_version_max, PROTOCOL_VERSION_MAX)
    requested = upper if version is None else version
    if not lower <= requested <= upper:
        raise BadRequest(
            f"deployment: {route.deployment_id} supports protocol versions {lower} to {upper}, "
            f"but the journal was recorded with {requested}"
        )
    return Pin(route.deployment_id, requested)


def choose(text: str | None, default: str) -> str:
    """Parses a deployment choice, which is ``keep``, ``latest`` or a deployment ID.

    Raises:
        BadRequest: The choice is invalid.
    """
    if text is None:
        return default
    if text.lower() in (KEEP, LATEST):
        return text.lower()
    return check_deployment_id(text)
