"""Response bodies for schedules and their runs."""

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.schedules import Schedule, ScheduleRun, run_suffix, schedule_key
from perdure.node.registry.model import Registry
from perdure.node.schedules.declared import find_declared
from perdure.node.schedules.description import (
    CAUSES,
    RUN_STATUSES,
    CauseName,
    RunStatusName,
    Status,
    next_time,
    plan_text,
    status_of,
)
from perdure.node.schedules.fields import ScheduleFields, fields_of, is_from_client
from perdure.node.schedules.gaps import Gap, History, backfill_command, find_gaps


class Run(msgspec.Struct, kw_only=True):
    """A run of a schedule. `reason` explains why it was skipped or couldn't start."""

    planned_at: Time
    status: RunStatusName
    cause: CauseName
    invocation_id: Given[str] = UNSET
    started_at: Given[Time] = UNSET
    ended_at: Given[Time] = UNSET
    reason: Given[str] = UNSET


class ScheduleGap(msgspec.Struct, kw_only=True, rename={"start": "from"}):
    """Consecutive runs that were missed or skipped, and the command that backfills them.

    `from` and `to` are the planned times of the first and last run.
    """

    start: Time
    to: Time
    missed: Count
    skipped: Count
    command: str


class ScheduleSummary(msgspec.Struct, kw_only=True):
    """A schedule and its progress. A schedule is done when it has no upcoming runs.

    `plan` summarizes its timing, and `runs` lists its recent runs, newest first. `is_from_client`
    is true if an application created it, with a client or from a handler. `gaps` lists the past
    week's missed and skipped runs that may need a backfill, oldest first. A list of schedules omits
    it if no runs are requested. `overrides_code` is true if the schedule replaces one that the code
    declares, which applies again when this one is removed.
    """

    name: str
    call: str
    plan: str
    status: Status
    is_from_code: bool
    is_from_client: Given[bool] = UNSET
    overrides_code: Given[bool] = UNSET
    running: Count
    queued: Count
    next_at: Given[Time] = UNSET
    paused_at: Given[Time] = UNSET
    pause_reason: Given[str] = UNSET
    runs: list[Run]
    gaps: Given[list[ScheduleGap]] = UNSET


class ScheduleDetail(ScheduleSummary, kw_only=True):
    """A schedule's full details, including its definition.

    The input is omitted for callers without the `read` permission. `failures` counts consecutive
    failed runs. `running_invocations` has the IDs of the runs in progress, however old they are.
    """

    definition: ScheduleFields
    created_at: Time
    changed_at: Time
    failures: Count
    running_invocations: Given[list[str]] = UNSET


def summary(
    name: str, row: Schedule, history: History, run_count: int, now_ms: int, registry: Registry
) -> ScheduleSummary:
    """Returns a schedule's summary, including its last ``run_count`` runs."""
    gaps = find_gaps(row.definition, history, now_ms)
    is_override = not row.definition.is_from_code and find_declared(registry, name) is not None
    return ScheduleSummary(
        name=name,
        call=row.definition.call,
        plan=plan_text(row),
        status=status_of(row),
        is_from_code=row.definition.is_from_code,
        is_from_client=is_from_client(row.definition),
        overrides_code=is_override or UNSET,
        running=len(row.running),
        queued=len(row.queued),
        next_at=_time(next_time(row)),
        paused_at=_time(row.paused_at_ms),
        pause_reason=row.pause_reason or UNSET,
        runs=[run_json(*entry) for entry in history[::-1][:run_count]],
        gaps=[_gap_json(name, gap) for gap in gaps] or UNSET,
    )


def detail(
    store: PartitionStore, shown: ScheduleSummary, row: Schedule, *, has_input: bool
) -> ScheduleDetail:
    """Returns a schedule's full details, including its input only if ``has_input`` is true."""
    fields = fields_of(row.definition)
    if not has_input:
        fields = msgspec.structs.replace(fields, input=UNSET)
    runs = (
        store.schedule_runs.get(schedule_key(shown.name), run_suffix(each)) for each in row.running
    )
    return ScheduleDetail(
        **msgspec.structs.asdict(shown),
        definition=fields,
        created_at=format_time(row.created_at_ms),
        changed_at=format_time(row.changed_at_ms),
        failures=row.failures,
        running_invocations=[format_invocation_id(run.id) for run in runs if run] or UNSET,
    )


def read_history(store: PartitionStore, name: str) -> History:
    rows = store.schedule_runs.scan(schedule_key(name))
    return [(int.from_bytes(suffix), run) for suffix, run in rows]


def run_json(planned_ms: int, run: ScheduleRun) -> Run:
    return Run(
        planned_at=format_time(planned_ms),
        status=RUN_STATUSES[run.status],
        cause=CAUSES[run.cause],
        invocation_id=format_invocation_id(InvocationId(run.id)) if run.id else UNSET,
        started_at=_time(run.started_at_ms),
        ended_at=_time(run.ended_at_ms),
        reason=run.reason or UNSET,
    )


def _gap_json(name: str, gap: Gap) -> ScheduleGap:
    first, last = format_time(gap.first_ms), format_time(gap.last_ms)
    command = backfill_command(name, first, last)
    return ScheduleGap(
        start=first, to=last, missed=gap.missed, skipped=gap.skipped, command=command
    )


def _time(ms: int) -> Given[Time]:
    return format_time(ms) if ms else UNSET
