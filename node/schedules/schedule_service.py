"""The built-in ``perdure.Schedules`` service, which lets handlers in any SDK manage schedules.

Calls are recorded in the caller's journal, so a replay doesn't repeat them. The service is keyed by
schedule name. Calls for the same schedule therefore run one at a time, on the node that leads the
schedule's partition.
"""

from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

import msgspec

from perdure.core.errors import BadRequest, PerdureError, RightMissing
from perdure.core.hashing import key_partition_key, run_uuid
from perdure.core.ids import (
    format_invocation_id,
    make_invocation_id,
    parse_invocation_id,
    partition_key_of,
    partition_of,
)
from perdure.core.structured_logging import logger
from perdure.core.timestamps import format_time, has_naive_time
from perdure.engine.commands.commands import (
    Invoke,
    PauseSchedule,
    PlannedRun,
    PutSchedule,
    StartRuns,
)
from perdure.engine.schedules import NO_INVOCATION
from perdure.engine.tables.invocations import FROM_SERVICES, HandlerKind
from perdure.engine.tables.schedules import RunCause, Schedule, run_suffix, schedule_key
from perdure.node.builtin.call import Call, TerminalError
from perdure.node.partition.gateway import Gateway
from perdure.node.schedules.changes import ScheduleChanges, next_times
from perdure.node.schedules.description import (
    PAUSED_BY,
    RUN_STATUSES,
    RunStatusName,
    Status,
    next_time,
    status_of,
)
from perdure.node.schedules.fields import (
    OVERLAPS,
    OverlapName,
    ScheduleFields,
    Texts,
    check_name,
    fields_of,
    read_definition,
    with_origin,
)

log = logger("schedules")

SERVICE = "perdure.Schedules"
_PAUSED = f"{PAUSED_BY}a handler"
# The registered handlers whose schedules have been reported for a naive time.
_reported = set[tuple[str, str]]()

T = TypeVar("T")
Verb = Callable[[ScheduleChanges, Call], Awaitable[object]]


class Plan(msgspec.Struct):
    """The result of the ``put`` handler.

    ``next_at`` is the time of the next run before jitter, or None if no run is planned.
    """

    next_at: str | None


class Description(msgspec.Struct):
    """A schedule's definition and current status, as returned by the ``describe`` handler."""

    definition: ScheduleFields
    status: Status
    next_at: str | None


class TriggerInput(msgspec.Struct, forbid_unknown_fields=True):
    """The options that the ``trigger`` handler accepts for an immediate run."""

    # Overrides the schedule's overlap policy for this run.
    overlap: OverlapName | None = None


class TriggeredRun(msgspec.Struct, omit_defaults=True):
    """The result of the ``trigger`` handler: whether the run was started, queued or skipped."""

    status: RunStatusName
    invocation_id: str | None = None
    reason: str | None = None


class _GivenTimes(msgspec.Struct, omit_defaults=True):
    """The fields of ``put`` that concern time zones. Here, ``zone`` has no default."""

    at: Texts = ""
    every: Texts = ""
    start: str = msgspec.field(name="from", default="")
    until: str = ""
    zone: str | None = None


class ScheduleService:
    """Implements the handlers of ``perdure.Schedules``. The node's partitions must be open."""

    def __init__(self, changes: ScheduleChanges) -> None:
        self._changes = changes
        self._verbs: dict[str, Verb] = {
            "put": self._put,
            "remove": self._remove,
            "pause": partial(self._set_pause, is_paused=True),
            "resume": partial(self._set_pause, is_paused=False),
            "trigger": self._trigger,
            "describe": self._describe,
        }

    async def run(self, handler: str, call: Call) -> bytes:
        """Dispatches a call to the named handler, and returns the result as JSON.

        Raises:
            TerminalError: The call was rejected.
            PerdureError: The call failed with a retryable error or a server error.
        """
        try:
            _check_call(self._changes.gateway, call)
            return msgspec.json.encode(await self._verbs[handler](self._changes, call))
        except PerdureError as error:
            if error.retriable or error.http_status >= 500:
                raise
            raise TerminalError(error.http_status, error.message) from error

    async def _put(self, changes: ScheduleChanges, call: Call) -> Plan:
        """Creates a schedule, or replaces its definition."""
        definition = with_origin(
            read_definition(_decode(call, ScheduleFields)), is_from_client=True
        )
        changes.check_callable(definition)
        changes.check_change(definition, _find(changes, call.key))
        upcoming = next_times(definition.times, changes.clock.now_ms(), 1)
        await changes.propose(call.key, PutSchedule(call.key, definition))
        self._warn_of_naive_time(call, definition.call)
        return Plan(format_time(upcoming[0]) if upcoming else None)

    def _warn_of_naive_time(self, call: Call, target: str) -> None:
        """Warns once for each target handler, because each customer may have a schedule."""
        service, *_, handler = target.split("/")
        fields = msgspec.to_builtins(_decode(call, _GivenTimes))
        if has_naive_time(fields) and (service, handler) not in _reported:
            _reported.add((service, handler))
            reason = "a time has no offset and the schedule has no `zone`, so it is read as UTC"
            log.warning("schedule.zone.missing", schedule=call.key, reason=reason)

    async def _remove(self, changes: ScheduleChanges, call: Call) -> None:
        """Removes a schedule, if there is one."""
        if (row := _find(changes, call.key)) is not None:
            await changes.remove(call.key, row)

    async def _set_pause(self, changes: ScheduleChanges, call: Call, *, is_paused: bool) -> None:
        reason = _PAUSED if is_paused else ""
        await changes.propose(call.key, PauseSchedule(call.key, is_paused, reason))

    async def _trigger(self, changes: ScheduleChanges, call: Call) -> TriggeredRun:
        """Requests an immediate run of a schedule.

        The overlap policy decides whether to start, queue or skip the run. The run's ID is derived
        from the call, so a retry finds the same run instead of starting another.
        """
        name, options = call.key, _decode(call, TriggerInput) if call.input else TriggerInput()
        row, store = changes.find(name), changes.gateway.store(key_partition_key(name))
        overlap = OVERLAPS[options.overlap] if options.overlap else row.definition.overlap
        called = store.invocations.get(parse_invocation_id(call.id))
        planned_ms = called_ms = called.spec.created_at_ms if called else changes.clock.now_ms()
        key, uuid = schedule_key(name), run_uuid(call.id, row.created_lsn, called_ms)
        while True:
            invoke = _with_uuid(changes.calls.make(name, row, planned_ms), uuid)
            run = store.schedule_runs.get(key, run_suffix(planned_ms))
            if run is None:
                runs = (PlannedRun(planned_ms, invoke),)
                start = StartRuns(name, row.created_lsn, runs, RunCause.TRIGGER, overlap)
                await changes.propose(name, start)
                run = store.schedule_runs.get(key, run_suffix(planned_ms))
                is_own = run is not None and run.id in (invoke.id, NO_INVOCATION)
            else:
                is_own = run.id == invoke.id  # an earlier attempt has started it
            if run is not None and is_own:
                id = format_invocation_id(run.id) if run.id else None
                return TriggeredRun(RUN_STATUSES[run.status], id, run.reason or None)
            planned_ms += 1  # runs are keyed by time, and this one is taken

    async def _describe(self, changes: ScheduleChanges, call: Call) -> Description | None:
        row = _find(changes, call.key)
        if row is None:
            return None
        next_ms = next_time(row)
        next_at = format_time(next_ms) if next_ms else None
        return Description(fields_of(row.definition), status_of(row), next_at)


def _check_call(gateway: Gateway, call: Call) -> None:
    """Checks that a call comes from a handler and has reached the schedule's partition."""
    id = parse_invocation_id(call.id)
    row = gateway.store(partition_key_of(id)).invocations.get(id)
    if row is None or row.spec.source.kind not in FROM_SERVICES:
        raise RightMissing(
            f"only handlers can call {SERVICE}: other callers must use the admin API"
        )
    count = gateway.partition_count
    own = partition_of(key_partition_key(check_name(call.key)), count)
    # A scoped call is routed by its scope rather than by its key.
    if own != partition_of(partition_key_of(id), count):
        raise BadRequest(f"call {SERVICE} without a scope")


def _with_uuid(run: Invoke, uuid: int) -> Invoke:
    """Returns ``run`` with ``uuid`` in its invocation ID.

    A workflow run is returned unchanged, because the workflow key determines its ID.
    """
    if run.target.kind == HandlerKind.WORKFLOW_RUN:
        return run
    return msgspec.structs.replace(run, id=make_invocation_id(partition_key_of(run.id), uuid))


def _find(changes: ScheduleChanges, name: str) -> Schedule | None:
    return changes.gateway.store(key_partition_key(name)).schedules.get(schedule_key(name))


def _decode(call: Call, type: type[T]) -> T:
    """Decodes a call's JSON input, raising ``BadRequest`` if the input is invalid."""
    try:
        return msgspec.json.decode(call.input, type=type)
    except msgspec.DecodeError as error:
        raise BadRequest(
            f"the input is invalid: {error}. See docs/schedules.md for the fields"
        ) from error
