"""Status reasons, which explain why an invocation is in its current state.

A reason is derived from the invocation's stored rows and the in-memory state of its attempts. All
reasons come from here, so that lists, the web UI and the command line agree. Times within
sentences use RFC 3339, so that the web UI can find and reformat them.
"""

from collections.abc import Mapping

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Time, format_time
from perdure.admin.api.invocations.awaited import AwaitedStep, Waiting
from perdure.admin.api.invocations.cancel_reasons import CANCEL_PHRASES, cancel_reason_of
from perdure.admin.api.invocations.pool_wait import PoolWait
from perdure.admin.api.invocations.reason_json import Action, Reason, ReasonCode
from perdure.admin.api.invocations.running_steps import (
    count_failures,
    find_next_retry,
    progress_of,
    report_of,
    worker_name,
)
from perdure.admin.api.invocations.wait_reasons import waits
from perdure.core.errors import JournalMismatch
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.timestamps import parse_time
from perdure.engine.outcomes import OUTCOME_NAMES, guess_outcome, outcome_of
from perdure.engine.tables.invocations import (
    Completed,
    Failure,
    HandlerKind,
    Inboxed,
    Invocation,
    Invoked,
    Paused,
    Queued,
    Result,
    Scheduled,
    Suspended,
    Worker,
    archived_until_ms,
    lock_of,
)
from perdure.engine.tables.journal import AttemptFailure, Event, EventKind
from perdure.engine.tables.pools import is_shared
from perdure.engine.tables.ruleset import ServicePause, find_pause
from perdure.node.invoker.session.retry_permits import AwaitedPermit
from perdure.node.invoker.session.session_statistics import SessionStatistics
from perdure.proto.step_reports import StepReport

SILENT_MS = 300_000
"""How long an attempt can record nothing before its reason becomes "no recent progress".

This doesn't apply while its worker reports that a step is running.
"""

OVERDUE_MS = 2_000
"""A timer that is this late is reported as overdue."""

_SHORT_CHARACTERS = 200
_MESSAGE_CHARACTERS = 1_000
_UNITS = (("day", 86_400_000), ("hour", 3_600_000), ("minute", 60_000))
_RETRYING = ("failing", "working", "silent")
_WORKFLOWS = (HandlerKind.WORKFLOW_RUN, HandlerKind.WORKFLOW_SHARED)


class Queue(msgspec.Struct, frozen=True):
    """The queue in which a pending invocation is waiting for a key's lock."""

    holder: InvocationId
    held_since_ms: int
    # The invocation's position in the queue, starting at 1.
    place: int
    length: int


class ReasonInputs(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that ``reason_of`` needs to know to explain an invocation's status.

    ``InvocationReader`` collects these values from the tables and the invoker.
    """

    row: Invocation
    now_ms: int
    session: SessionStatistics | None = None
    result: Result | None = None
    # The last failure, pause or suspension.
    last_event: Event | None = None
    queue: Queue | None = None
    # The holder of the unique key that this invocation is waiting for, or its previous run.
    predecessor: InvocationId | None = None
    is_predecessor_cancelling: bool = False
    waiting: Waiting = Waiting()
    # True if the handler has finished, but calls that it cancelled haven't.
    waits_for_cleanup: bool = False
    awaits_cancelled_call: bool = False
    pool_wait: PoolWait | None = None
    # True if the caller may read the progress values that steps report.
    shows_progress: bool = False
    # True if no worker is connected for the handler.
    lacks_worker: bool = False
    # True if the program's workers are connected, but their code lacks the handler.
    lacks_handler: bool = False
    # True if the invocation is queued for a host that has no suitable worker.
    lacks_host: bool = False
    is_read_only: bool = False
    pauses: Mapping[str, ServicePause] = {}


def reason_of(facts: ReasonInputs) -> Reason:
    """Explains why an invocation is in its current state."""
    reason = _by_status(facts)
    if (error := _error_of(facts, reason.code)) is not None:
        reason.error = _one_line(error)
    if reason.code in ("later", "timer") or (
        isinstance(facts.row, Queued) and facts.row.retry_at_ms
    ):
        _note_overdue(reason, facts)
    if facts.pauses and not isinstance(facts.row, Completed):
        reason = _with_pause(reason, facts)
    if facts.awaits_cancelled_call and not facts.waits_for_cleanup:
        reason.name_saga()
    if not isinstance(facts.row, Completed) and (cancel_reason := cancel_reason_of(facts.row)):
        reason.name_cancellation(cancel_reason, facts.waits_for_cleanup)
    return reason


def reason_of_result(failure: Failure | None, since: Time) -> Reason:
    """Builds a completed invocation's status reason from the result in its caller's journal.

    This works even if the invocation itself is no longer stored. ``failure`` is None for a success.
    """
    code = "succeeded" if failure is None else OUTCOME_NAMES[guess_outcome(failure)]
    reason = Reason(code=code, short=code, sentence=code, since=since)
    if failure is not None and code == "failed":
        _name_failure(reason, failure)
    return reason


def actions_on(
    row: Invocation, session: SessionStatistics | None, lacks_host: bool = False
) -> list[Action]:
    """Returns the operator actions that are available in an invocation's current state."""
    match row:
        case Scheduled():
            return ["start", "cancel", "kill"]
        case Inboxed():
            return ["cancel", "kill"]
        case Invoked():
            if session is not None and (session.is_backing_off or session.is_incompatible):
                return ["retry", "pause", "cancel", "kill"]
            # "move" picks an arbitrary host, which would be wrong if the call specified one.
            if lacks_host and not row.spec.host:
                return ["move", "pause", "cancel", "kill"]
            return ["pause", "cancel", "kill"]
        case Suspended():
            return ["pause", "cancel", "kill"]
        case Paused():
            return ["resume", "cancel", "kill"]
        case Queued():
            return ["retry" if row.retry_at_ms else "pause", "cancel", "kill"]
        case Completed():
            if not row.progress.journal_length:
                return ["purge"]
            if row.spec.target.kind in _WORKFLOWS:  # a workflow's rerun needs a starting point
                return ["purge", "purge-journal"]
            return ["restart-as-new", "purge", "purge-journal"]


# --- By state -----------------------------------------------------------------------------------


def _by_status(facts: ReasonInputs) -> Reason:
    match facts.row:
        case Scheduled() as row:
            return _scheduled(row, facts)
        case Inboxed() as row:
            wait = facts.pool_wait
            if wait is not None and wait.pool:
                return _limited(wait, row.inboxed_at_ms)
            return _key_held(row, facts.queue)
        case Invoked() as row:
            return _invoked(row, facts)
        case Suspended() as row:
            return _suspended(row, facts.waiting)
        case Paused() as row:
            return _paused(row, facts)
        case Completed() as row:
            return _completed(row, facts.result)
        case Queued() as row:
            return _queued(row, facts)


def _error_of(facts: ReasonInputs, code: ReasonCode) -> str | None:
    """Returns the error message to show if an invocation's status is due to a failed attempt."""
    session, event = facts.session, facts.last_event
    if session is None:
        failure = event.failure if event is not None and code in ("failing", "gave_up") else None
    elif session.is_backing_off or session.is_incompatible:
        failure = session.failure
    elif (step_failure := report_of(session.steps).failure) is not None:
        return step_failure.message
    else:
        failure = session.failure if session.failures_since_command and code in _RETRYING else None
    return failure.message if failure is not None else None


def _note_overdue(reason: Reason, facts: ReasonInputs) -> None:
    """Rewrites ``reason`` as "timer is overdue" if the timer is at least ``OVERDUE_MS`` late."""
    due = reason.next_at
    if due is UNSET or parse_time(due) > facts.now_ms - OVERDUE_MS:
        return
    reason.code, cause = "service_busy", "is queued behind other due timers"
    if facts.is_read_only:
        reason.code, cause = "node_busy", "will fire once the node is restarted without `read-only`"
    reason.short, reason.sentence = "timer is overdue", f"its timer was due at {due}, and {cause}"
    reason.since, reason.next_at = due, UNSET


def _with_pause(reason: Reason, facts: ReasonInputs) -> Reason:
    """Reports a pause of the handler: as the reason if an attempt is next, or else as a remark."""
    row, session = facts.row, facts.session
    if (target := find_pause(facts.pauses, row.spec.target.handler_name())) is None:
        return reason
    short = f"{'handler' if '/' in target else 'service'} is paused"
    is_running = session is not None and session.is_running
    if is_running or not (isinstance(row, Invoked | Queued) or reason.code == "limited"):
        reason.sentence += f"; its {short}"
        return reason
    since = format_time(facts.pauses[target].since_ms)
    text = f"waiting because {target} was paused at {since}: run `perdure services resume {target}`"
    return Reason(code="service_paused", short=short, sentence=text, since=max(since, reason.since))


def _scheduled(row: Scheduled, facts: ReasonInputs) -> Reason:
    at, since = format_time(row.spec.execute_at_ms), format_time(row.spec.created_at_ms)
    text = f"starts at {at}"
    reason = Reason(code="later", short=text, sentence=text, since=since, next_at=at)
    if facts.predecessor is None:
        return reason
    holder = format_invocation_id(facts.predecessor)
    if row.spec.execute_at_ms > facts.now_ms:
        reason.sentence += (
            f", or once the previous run, {holder}, has finished"
            if row.group
            else f", or once {holder} has released its unique key"
        )
    elif row.group:
        text = f"waiting for the previous run, {holder}, to finish"
        short = "waiting for the previous run"
        reason = Reason(code="key_held", short=short, sentence=text, since=since)
    else:
        text = f"waiting for its unique key, which {holder} holds"
        if facts.is_predecessor_cancelling:
            text += " until its cleanup has finished"
        reason = Reason(code="key_held", short="unique key is in use", sentence=text, since=since)
    awaited = AwaitedStep(kind="key", invocation=holder, is_unique=True)
    awaited.is_debounced = bool(row.group) or UNSET
    reason.waits_for = [awaited]
    reason.waits_for_count = 1
    return reason


def _suspended(row: Suspended, waiting: Waiting) -> Reason:
    since = format_time(row.progress.modified_at_ms)
    if waiting.schedule and not waiting.count:
        text = f"waiting for the other runs of schedule {waiting.schedule!r} to end"
        return Reason(code="schedule", short="waiting for its turn", sentence=text, since=since)
    reason = waits(waiting, since)
    if row.spec.prefix is not None and row.spec.prefix.cleanups:
        reason.waits_to_rerun = True
        reason.short = "waiting for earlier calls to clean up"
        reason.sentence = f"calls from its previous run are cleaning up; {reason.sentence}"
    return reason


def _key_held(row: Inboxed, queue: Queue | None) -> Reason:
    key = row.spec.target.key or ""
    since = format_time(row.inboxed_at_ms)
    if queue is None:
        text = f"waiting for its turn at key {key!r}"
        return Reason(code="key_held", short="next in line", sentence=text, since=since)
    holder = format_invocation_id(queue.holder)
    held_since = format_time(queue.held_since_ms)
    others = "1 other" if queue.place == 1 else f"{queue.place} others"
    return Reason(
        code="key_held",
        short=f"behind {others}",
        sentence=(
            f"waiting for key {key!r}, which {holder} has held since {held_since}; position "
            f"{queue.place} of {queue.length}"
        ),
        since=since,
        waits_for=[AwaitedStep(kind="key", name=key, invocation=holder)],
        waits_for_count=1,
        place=queue.place,
    )


def _limited(wait: PoolWait, changed_at_ms: int) -> Reason:
    """Explains that a pool's concurrency limit or rate limit is delaying an invocation.

    This also covers a hold, which a step puts on a pool by raising ``RetryLater``.
    """
    at = format_time(wait.next_at_ms) if wait.next_at_ms else UNSET
    allowed = f"rule {wait.pattern} allows {wait.limit}" if wait.pattern else "it is next"
    if wait.is_held:
        short = f"hold on {wait.pool}"
        text = f"waiting for {wait.pool}, which a step has held back with RetryLater until {at}"
    elif at:
        short = f"rate limit of {wait.pool}"
        text = f"waiting for the rate limit of {wait.pool}, which allows the next start at {at}"
        text += f": rule {wait.pattern}" if wait.pattern else ""
    elif wait.place:
        running = (
            "1 invocation is running"
            if wait.usage == 1
            else (f"{wait.usage} invocations are running")
        )
        short = f"limit of {wait.limit} in {wait.pool}"
        text = f"waiting for a slot in {wait.pool}, where {running}: {allowed}"
    else:  # the pool is on another node, so its usage is unknown
        short, text = f"limit of {wait.pool}", f"waiting for a slot in {wait.pool}: {allowed}"
    if wait.place:
        text += f"; position {wait.place} of {wait.length} in its queue"
    return Reason(
        code="limited",
        short=short,
        sentence=text,
        since=format_time(wait.since_ms or changed_at_ms),
        next_at=at,
        waits_for=[AwaitedStep(kind="pool", name=wait.pool)],
        waits_for_count=1,
        place=wait.place or UNSET,
        rule=wait.pattern or UNSET,
    )


def _queued(row: Queued, facts: ReasonInputs) -> Reason:
    """Explains why an invocation that has already run is queued again."""
    since_ms = row.progress.modified_at_ms
    if row.retry_at_ms:
        event = facts.last_event
        failure = event.failure if event is not None else None
        at = format_time(row.retry_at_ms)
        message = _one_line(failure.message) if failure is not None else "the last attempt failed"
        return Reason(
            code="failing",
            short=_clip(message, _SHORT_CHARACTERS),
            sentence=f"the last attempt failed: {_clip(message)}; it can be retried at {at}",
            since=format_time(event.appended_at_ms if event is not None else since_ms),
            next_at=at,
        )
    if facts.pool_wait is not None and facts.pool_wait.pool:
        return _limited(facts.pool_wait, since_ms)
    text = "ready to resume, and waiting for its turn"
    return Reason(code="limited", short="next in line", sentence=text, since=format_time(since_ms))


def _invoked(row: Invoked, facts: ReasonInputs) -> Reason:
    session = facts.session
    changed_at_ms = row.progress.modified_at_ms
    if session is not None and session.is_backing_off:
        return _failing(session, changed_at_ms)
    if session is None or not session.is_running:
        since = format_time(changed_at_ms)
        if facts.lacks_handler and (session is None or session.lacks_process):
            return _handler_missing(row.spec.target.handler_name(), since)
        if facts.is_read_only:
            text = "waiting until the node is restarted without `read-only`"
            return Reason(code="node_busy", short="node is read-only", sentence=text, since=since)
        if facts.lacks_host if session is None else session.missing_host:
            return _host_missing(row, since)
        if session is None and facts.lacks_worker:
            return _no_worker(since)
        if session is not None and session.lacks_process:
            return _without_worker(session, since)
        if session is not None and session.is_held_back:
            return _held_back(row, session, since)
        text = "waiting for a free slot: the node is at its concurrency limit"
        return Reason(code="node_busy", short="node is busy", sentence=text, since=since)
    report, awaited = report_of(session.steps), facts.waiting.awaited
    is_healthy = not (session.is_worker_unresponsive or report.is_stopping)
    if session.awaited_permit is not None and is_healthy:
        return _awaiting_permit(session.awaited_permit, report)
    if awaited and awaited[0].kind != "step" and not report.awaited_limit:
        return waits(facts.waiting, format_time(max(changed_at_ms, session.last_start_at_ms)))
    worker = session.steps.worker if session.steps is not None else None
    if worker is not None and report.step:
        if report.retry_at_ms > facts.now_ms and is_healthy and not report.awaited_limit:
            reason = _awaiting_retry(report.step, report.attempt, report.retry_at_ms, session)
            reason.sentence += _step_failure(report)
            return reason
        return _running_step(session, worker, report, facts)
    return _working(session, changed_at_ms, facts)


def _awaiting_retry(name: str, attempt: int, due_ms: int, session: SessionStatistics) -> Reason:
    """Explains that a step has failed and is waiting to be retried at ``due_ms``."""
    step, at = f"step {_clip(name, _SHORT_CHARACTERS)!r}", format_time(due_ms)
    return Reason(
        code="failing",
        short=_clip(f"waiting to retry {step}", _SHORT_CHARACTERS),
        sentence=f"waiting to retry {step}: attempt {attempt} starts at {at}",
        since=format_time(report_of(session.steps).since_ms or session.last_start_at_ms),
        next_at=at,
    )


def _awaiting_permit(permit: AwaitedPermit, report: StepReport) -> Reason:
    """Explains that a step is waiting for a pool to allow its retry.

    The pool has either reached its rate limit, or been put on hold by a ``RetryLater`` exception.
    """
    short = f"{'rate limit of' if permit.has_rate_limit else 'hold on'} {permit.pool}"
    text = f"waiting to retry step {_clip(permit.step, _SHORT_CHARACTERS)!r} because of the {short}"
    if permit.has_rate_limit and is_shared(permit.pool.encode()):
        text += ", or a RetryLater hold on that pool"
    return Reason(
        code="limited",
        short=short,
        sentence=text + _step_failure(report),
        since=format_time(permit.since_ms),
        waits_for=[AwaitedStep(kind="pool", name=permit.pool)],
        waits_for_count=1,
    )


def _step_failure(report: StepReport) -> str:
    """Returns a suffix such as " ('charge' has failed at least 3 times: timeout)".

    The suffix is empty if the worker hasn't reported a failing step.
    """
    if (failure := report.failure) is None:
        return ""
    name, message = (_clip(each, _SHORT_CHARACTERS) for each in (failure.name, failure.message))
    times = "once" if failure.count == 1 else f"{failure.count} times"
    return f" ({name!r} has failed at least {times}: {message})"


def _held_back(row: Invoked, session: SessionStatistics, since: str) -> Reason:
    """Explains why an invocation's next attempt can't start yet."""
    if session.is_behind_stopping_step:
        owner = "an earlier run"
        if lock_of(row.spec):
            owner = f"an earlier {'call' if row.spec.run is None else 'run or call'} of this key"
        text = f"waiting for a step that is being stopped: it belongs to {owner}"
        return Reason(code="step_stopping", short="a step is stopping", sentence=text, since=since)
    if session.is_suspect:
        text = "waiting to run in isolation, because workers died while running it"
        return Reason(
            code="crash_suspect", short="suspected of a crash", sentence=text, since=since
        )
    worker = session.steps.worker if session.steps is not None else None
    if worker is not None and session.is_worker_unresponsive:
        name = report_of(session.steps).step
        step = f"step {_clip(name, _SHORT_CHARACTERS)!r}" if name else "its last attempt"
        return Reason(
            code="worker_disconnected",
            short="waiting for its worker",
            sentence=f"waiting for {worker_name(worker)}, which was running {step}, to reconnect",
            since=since,
        )
    if session.is_awaiting_leader:
        text = "waiting to start: the leader is checking that it isn't running elsewhere"
        return Reason(code="node_busy", short="about to start", sentence=text, since=since)
    if session.is_awaiting_rate:
        text = "waiting to start: the rate limits of its pools are being checked"
        return Reason(code="limited", short="about to start", sentence=text, since=since)
    if session.lacks_worker_slot:
        text = "waiting for a free slot: all workers of its service are at their concurrency limit"
        return Reason(code="service_busy", short="waiting for a slot", sentence=text, since=since)
    text = "waiting to start: its service is busy with other attempts"
    return Reason(code="service_busy", short="service is busy", sentence=text, since=since)


def _running_step(
    session: SessionStatistics, worker: Worker, report: StepReport, facts: ReasonInputs
) -> Reason:
    """Describes the running step that an invocation's worker has reported."""
    since = format_time(report.since_ms)
    position = f" on {worker_name(worker)}" if worker.id else ""
    step = f"step {_clip(report.step, _SHORT_CHARACTERS)!r}"
    elapsed = _elapsed(facts.now_ms - report.since_ms)
    text = f"{step} has been running{position} for {elapsed}"
    if limit := _clip(report.awaited_limit, _SHORT_CHARACTERS):
        text = f"{step} has been waiting{position} for {elapsed}: all slots of {limit} are in use"
    if report.attempt > 1:
        text += f", and is on attempt {report.attempt}"
    if report.has_waiting_steps and not limit:
        text += "; other steps are waiting for a slot of the same worker"
    text += _step_failure(report)
    if session.is_worker_unresponsive:
        return Reason(
            code="worker_unresponsive",
            short="worker isn't responding",
            sentence=f"{text}, but the worker isn't answering pings",
            since=since,
        )
    if report.is_stopping:
        text = f"waiting for a step that is being stopped{position}"
        return Reason(code="step_stopping", short="a step is stopping", sentence=text, since=since)
    if limit:
        return Reason(code="service_busy", short="waiting for a slot", sentence=text, since=since)
    values = [each.value for each in progress_of(report) if each.step == report.step]
    if values and facts.shows_progress:
        text += f"; progress: {_clip(values[0], _SHORT_CHARACTERS)}"
    short = _clip(f"attempt {report.attempt or session.attempts}, {step}", _SHORT_CHARACTERS)
    return Reason(code="working", short=short, sentence=text, since=since)


def _without_worker(session: SessionStatistics, since: str) -> Reason:
    """Explains that no connected worker is able to continue an invocation."""
    failure = session.failure
    if failure is not None and session.is_incompatible:
        message = _one_line(failure.message)
        return Reason(
            code="code_changed",
            short=_clip(f"journal mismatch: {message}", _SHORT_CHARACTERS),
            sentence=f"waiting for code that is compatible with its journal: {_clip(message)}",
            since=since,
        )
    return _no_worker(since)


def _host_missing(row: Invoked, since: str) -> Reason:
    host = row.progress.host
    cause = "because its handler is sticky; if that host will not return, move the invocation"
    if row.spec.host:
        cause = (
            "as its caller requested; check the host name, and that a worker on that host serves "
            "the handler"
        )
    return Reason(
        code="host_missing",
        short=_clip(f"waiting for host {host}", _SHORT_CHARACTERS),
        sentence=f"waiting for a worker on host {host}, {cause}",
        since=since,
    )


def _handler_missing(handler: str, since: str) -> Reason:
    return Reason(
        code="code_changed",
        short="handler no longer exists",
        sentence=f"waiting for a version of its program that has {handler}: workers are connected, "
        "but their code has no such handler. If it was renamed or removed, restore it under its "
        "old name, or kill the invocation",
        since=since,
    )


def _no_worker(since: str) -> Reason:
    text = "waiting for a worker: none is connected for its program"
    return Reason(code="no_process", short="no worker is connected", sentence=text, since=since)


def _working(session: SessionStatistics, changed_at_ms: int, facts: ReasonInputs) -> Reason:
    started = format_time(session.last_start_at_ms)
    step = next((f", step {each.name!r}" for each in facts.waiting.awaited), "")
    name = next((each.name or None for each in facts.waiting.awaited), None)
    retry = find_next_retry(report_of(session.steps), name)
    if retry is not None and retry.retry_at_ms > facts.now_ms:
        return _awaiting_retry(retry.name, retry.count + 1, retry.retry_at_ms, session)
    failures = count_failures(session.steps, name)
    label = f"attempt {session.attempts}"
    if step and session.attempts > 1:
        label += " of the handler"  # the step has its own count
    attempt = f"{label} has been running since {started}{step}"
    if failures:
        label = f"attempt {failures + 1}"
        attempt += f" ({label})"
    active_at_ms = max(changed_at_ms, session.last_start_at_ms)
    if facts.now_ms - active_at_ms < SILENT_MS:
        short = f"{label}{step}"
        return Reason(code="working", short=short, sentence=attempt, since=started)
    since = format_time(active_at_ms)
    return Reason(
        code="silent",
        short="no recent progress",
        sentence=f"{attempt}; nothing has been recorded since {since}",
        since=since,
    )


def _failing(session: SessionStatistics, changed_at_ms: int) -> Reason:
    at = format_time(session.next_retry_at_ms)
    failure = session.failure or AttemptFailure(500, "")
    message = _one_line(failure.message)
    since = format_time(session.last_start_at_ms or changed_at_ms)
    if failure.error_code == JournalMismatch.code:
        return Reason(
            code="code_changed",
            short=_clip(f"journal mismatch: {message}", _SHORT_CHARACTERS),
            sentence=(
                f"the code is incompatible with the journal: {_clip(message)}; the next attempt "
                f"starts at {at}"
            ),
            since=since,
            next_at=at,
        )
    attempt = count_failures(session.steps, failure.command_name) or session.attempts
    return Reason(
        code="failing",
        short=_clip(f"attempt {attempt}: {message}", _SHORT_CHARACTERS),
        sentence=(
            f"attempt {attempt} failed{_where(failure)}: {_clip(message)}; the next "
            f"attempt starts at {at}"
        ),
        since=since,
        next_at=at,
    )


def _paused(row: Paused, facts: ReasonInputs) -> Reason:
    since = format_time(row.progress.modified_at_ms)
    event = facts.last_event
    if event is None or event.kind != EventKind.PAUSED or event.failure is None:
        text = "paused by an operator until it is resumed"
        return Reason(code="by_operator", short="by an operator", sentence=text, since=since)
    message = _one_line(event.failure.message)
    return Reason(
        code="gave_up",
        short=_clip(f"gave up: {message}", _SHORT_CHARACTERS),
        sentence=f"paused after its last attempt failed{_where(event.failure)}: {_clip(message)}",
        since=since,
    )


def _completed(row: Completed, result: Result | None) -> Reason:
    expires_at_ms = row.completed_at_ms + row.spec.completion_retention_ms
    reason = Reason(
        code="succeeded",
        short="succeeded",
        sentence="succeeded",
        since=format_time(row.completed_at_ms),
        next_at=format_time(archived_until_ms(row) if row.is_archived else expires_at_ms),
    )
    if row.is_success:
        return reason
    failure = result if isinstance(result, Failure) else Failure(500, "")
    reason.code = OUTCOME_NAMES[outcome_of(row, result)]
    reason.short = reason.sentence = reason.code
    if cancel_reason := cancel_reason_of(row):
        reason.short = reason.sentence = f"cancelled {CANCEL_PHRASES[cancel_reason]}"
    elif reason.code == "failed":
        _name_failure(reason, failure)
    return reason


def _name_failure(reason: Reason, failure: Failure) -> None:
    message = reason.error = _one_line(failure.message)
    reason.short = _clip(f"failed: [{failure.code}] {message}", _SHORT_CHARACTERS)
    reason.sentence = f"failed with code {failure.code}: {_clip(message)}"


# --- Text ---------------------------------------------------------------------------------------


def _where(failure: AttemptFailure) -> str:
    """Returns a phrase such as " at step 'charge'", or "" if the step is unknown."""
    if failure.command_name:
        return f" at step {failure.command_name!r}"
    return "" if failure.command_index is None else f" at step {failure.command_index}"


def _elapsed(duration_ms: int) -> str:
    """Returns a rounded-down duration, such as ``90 seconds`` or ``12 minutes``."""
    for unit, size_ms in _UNITS:
        if duration_ms >= 2 * size_ms:
            return f"{duration_ms // size_ms} {unit}s"
    seconds = max(duration_ms, 0) // 1000  # the worker's clock may be ahead
    return "1 second" if seconds == 1 else f"{seconds} seconds"


def _one_line(text: str) -> str:
    return " ".join(text[:_MESSAGE_CHARACTERS].split()) or "no message"


def _clip(text: str, characters: int = _MESSAGE_CHARACTERS) -> str:
    return text if len(text) <= characters else f"{text[: characters - 1]}…"
