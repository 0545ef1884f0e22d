"""Holds back the rerun of a schedule's run until the schedule's other runs have ended.

The rerun waits as it would for a discarded call (see ``rerun_cleanup.py``), and the schedule
responds when its turn has come.
"""

from perdure.core.ids import InvocationId
from perdure.core.schedule_times import PLANNED_HEADER, SCHEDULE_HEADER
from perdure.core.timestamps import parse_time
from perdure.engine.commands.apply_version import SCHEDULED_RERUNS
from perdure.engine.commands.commands import RejoinSchedule
from perdure.engine.invocations.transition_types import RerunHandover
from perdure.engine.tables.calls import TURN, AwaitedTurn
from perdure.engine.tables.invocations import (
    CallerSink,
    Completed,
    HandlerKind,
    SinkType,
    SourceKind,
    Spec,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.schedules import schedule_address
from perdure.proto import service_pb2 as pb

TURN_COMPLETION = (1 << 33) - 1
"""The completion ID of the schedule's response. No command or discarded call has it."""


def rejoin(rerun: RerunHandover) -> bool:
    """Reports a rerun to its schedule, if it has one. Returns whether it must await its turn."""
    context, spec, store = rerun.context, rerun.spec, rerun.context.store
    if store.apply_version < SCHEDULED_RERUNS:
        return False
    if isinstance(rerun.row, Completed):
        turn = _read_turn(rerun)
    else:  # The schedule already knows it.
        turn = find_turn(store, rerun.id, rerun.row.spec)
    if turn is None:
        return False
    # A key already keeps the runs apart, and the schedule's own run may be waiting for that key.
    waits = not spec.unique and spec.target.kind != HandlerKind.EXCLUSIVE
    if waits:
        store.calls.put(rerun.new_id, TURN, turn)
    request = make_request(rerun.new_id, spec, turn, waits=waits)
    context.send(request.id, request)
    return waits


def find_turn(store: PartitionStore, id: InvocationId, spec: Spec) -> AwaitedTurn | None:
    """Returns the turn that a rerun is still waiting for, if any."""
    row = store.calls.get(id, TURN) if spec.prefix is not None and spec.prefix.cleanups else None
    return row if isinstance(row, AwaitedTurn) else None


def make_request(
    id: InvocationId, spec: Spec, turn: AwaitedTurn, *, waits: bool = True
) -> RejoinSchedule:
    waiter = CallerSink(id, spec.accepted_lsn, TURN_COMPLETION, SinkType.CLEANUP) if waits else None
    return RejoinSchedule(schedule_address(turn.schedule), id, turn.planned_ms, waiter)


def _read_turn(rerun: RerunHandover) -> AwaitedTurn | None:
    source = rerun.row.spec.source
    is_root_rerun = source.kind == SourceKind.RESTART and source.is_from_root
    if source.kind != SourceKind.SCHEDULE and not is_root_rerun:
        return None
    # Unlike the sink, the headers survive a unique key and any number of reruns.
    input = pb.InputCommandMessage.FromString(rerun.entries[0].payload)
    headers = {header.key: header.value for header in input.headers}
    try:
        name, planned_ms = headers[SCHEDULE_HEADER], parse_time(headers[PLANNED_HEADER])
    except (KeyError, ValueError):  # A record from a source can have any headers.
        return None
    return AwaitedTurn(name, planned_ms) if name and planned_ms >= 0 else None
