"""An endpoint for an invocation's timeline: when it ran, failed and waited."""

import msgspec
from msgspec import UNSET

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_invocation
from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.invocations.attempt_json import RecordedAttempts, history_json
from perdure.admin.api.invocations.attempt_reading import find_failing, read_histories
from perdure.core.errors import NotFound
from perdure.core.ids import partition_key_of
from perdure.core.limits import INSPECTION_PAGE_MAX
from perdure.engine.tables.invocations import Completed, Invoked
from perdure.node.partition.activity import read_course
from perdure.node.partition.invocation_phases import (
    PhaseKind,
    idle_waits,
    phases_of,
    steps_of,
    time_spent,
    with_waits,
)

# The maximum number of waits within attempts that become separate phases. The longest are chosen.
_WAITS_MAX = 100
ROUTES = Routes("reading")


class TimeSpent(msgspec.Struct, kw_only=True):
    """A breakdown of how one or more invocations spent their time.

    - `turn_ms` is the time spent waiting for their key's lock.
    - `work_ms` is the time spent running attempts, including failed ones.
    - `waiting_ms` is the time spent waiting for calls, timers, signals, promises and operators.
    - `back_off_ms` is the time spent waiting to retry after a failure or a crash.
    """

    turn_ms: Count = 0
    work_ms: Count = 0
    waiting_ms: Count = 0
    back_off_ms: Count = 0


class TimePhase(msgspec.Struct):
    """A period that an invocation spent on one kind of activity, such as running or waiting."""

    kind: PhaseKind
    began_at: Time
    ended_at: Time


class InvocationTimes(TimeSpent, kw_only=True):
    """An invocation's phases so far, in chronological order.

    Failed attempts that are no longer recorded appear as part of a `back_off` phase. An
    `interrupted` phase lasts from a crash until the next attempt. `is_complete` is true if the
    whole journal was read.

    `attempt_histories` contains one history for the handler and one for each recently failed step.
    Stack traces and log lines are omitted. `failing_completion_id` identifies the history whose
    last failure caused the invocation's current state.
    """

    phases: list[TimePhase]
    is_complete: bool
    attempt_histories: Given[list[RecordedAttempts]] = UNSET
    failing_completion_id: Given[Count] = UNSET


@ROUTES.add(
    "GET",
    "/perdure/invocations/{id}/times",
    permission=Permission.LOOK,
    routing=by_invocation,
    errors=(400, 404),
)
async def get_times(context: Context, request: Request) -> InvocationTimes:
    """Get the periods in which an invocation ran, failed and waited, with their totals."""
    id = parse_invocation(request.parameters["id"])
    store = context.gateway.store(partition_key_of(id))
    row = store.invocations.get(id)
    if row is None:
        raise NotFound(f"there is no invocation {request.parameters['id']}, or it has expired")
    course = read_course(store, id, row, context.clock.now_ms(), INSPECTION_PAGE_MAX)
    session = context.gateway.session_of(id) if isinstance(row, Invoked) else None
    is_waiting = False
    if session is not None:
        statistics = session.statistics()
        is_waiting = statistics.is_running and statistics.awaiting_on is not None
        course = msgspec.structs.replace(
            course,
            failed_attempts=tuple(session.failed_attempts),
            attempt_began_at_ms=session.last_start_at_ms if session.attempt is not None else 0,
        )
    attempts = phases_of(course)
    until_ms = row.completed_at_ms if isinstance(row, Completed) else course.now_ms
    steps = steps_of(course.entries, until_ms) + idle_waits(course, is_waiting)
    histories = read_histories(store, id, course)
    failing = find_failing(store, id, course, histories) if histories else None
    return InvocationTimes(
        **time_spent(with_waits(attempts, steps))._asdict(),
        phases=[
            TimePhase(phase.kind, format_time(phase.began_at_ms), format_time(phase.ended_at_ms))
            for phase in with_waits(attempts, steps, _WAITS_MAX)
        ],
        is_complete=course.first == 0,
        attempt_histories=[history_json(*each) for each in sorted(histories.items())] or UNSET,
        failing_completion_id=UNSET if failing is None else failing,
    )
