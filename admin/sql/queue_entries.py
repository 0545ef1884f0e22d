"""Rows of ``sys_vqueues`` and ``sys_vqueue_entry_status``: queue entries and their statuses.

An entry is either an invocation or a state edit that is waiting for its object's lock. Counters
that perdure doesn't track, such as the number of suspensions, are NULL.
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import msgspec

from perdure.admin.sql.access_path import read_by_status
from perdure.admin.sql.invocation_columns import STATUS, InvocationRow, stored_row
from perdure.admin.sql.key_ranges import (
    ALWAYS,
    Range,
    Restriction,
    ScanRequirements,
    ids_in,
    invocation_ranges,
    merged,
    partitions_of,
    texts_in,
    whole_tables,
)
from perdure.admin.sql.queue_tables import names_of
from perdure.admin.sql.read_view import RawRow, ReadView
from perdure.admin.sql.status_index import ranges_of_statuses
from perdure.core.hashing import key_partition_key
from perdure.core.ids import format_edit_id, format_invocation_id, format_queue_id
from perdure.engine.outcomes import OUTCOME_NAMES, outcome_of
from perdure.engine.tables.invocations import (
    Completed,
    FlowControl,
    HandlerKind,
    Queued,
    Status,
    Target,
    continued_at_ms,
    modified_at_ms,
    split_filed_service,
)
from perdure.engine.tables.keys import group_length, split_invocation_key
from perdure.engine.tables.objects import Waiting, WaitingMutation
from perdure.engine.tables.partition_store import TableId
from perdure.engine.tables.pools import queue_of

_STAGES = {
    Status.SCHEDULED: "inbox",
    Status.INBOXED: "inbox",
    Status.QUEUED: "inbox",
    Status.INVOKED: "running",
    Status.SUSPENDED: "suspended",
    Status.PAUSED: "paused",
    Status.COMPLETED: "finished",
}
_UNSTARTED = {Status.SCHEDULED: "scheduled", Status.INBOXED: "new"}
_INBOX = "inbox"
_INVOCATION, _EDIT = "invocation", "state-mutation"
_WAITING = msgspec.msgpack.Decoder(Waiting).decode


class StateEdit(NamedTuple):
    """A state edit that is queued in an object's inbox until the object's lock is free."""

    group: bytes
    position: int
    service: str
    key: str
    scope: str | None

    @property
    def partition_key(self) -> int:
        return key_partition_key(self.key if self.scope is None else self.scope)

    @property
    def queue_id(self) -> str:
        name = self.group
        if self.scope is not None:
            target = Target(self.service, "", self.key, HandlerKind.EXCLUSIVE)
            name = queue_of(FlowControl(self.scope), target)
        return format_queue_id(self.partition_key, name)


def entry_ranges(need: ScanRequirements, count: int) -> list[Range]:
    """Returns the key ranges that may hold the queue entries that a statement asks for.

    Invocations are found through the ``statuses`` index if completed ones are excluded, and in the
    ``invocations`` table otherwise. Pending state edits are found in the objects' inboxes.
    """
    statuses = [_statuses_of(scan) for scan in need.scans]
    if any(Status.COMPLETED in each for each in statuses):
        scans = tuple(Restriction(_with_id(scan)) for scan in need.scans)
        ranges = invocation_ranges(TableId.INVOCATIONS, ScanRequirements(scans), count)
    else:
        ranges = []
        for scan, scan_statuses in zip(need.scans, statuses, strict=True):
            ranges += ranges_of_statuses(scan_statuses, ALWAYS, _partitions(scan, count))
    for scan in need.scans:
        if _can_be_edit(scan):
            ranges += whole_tables(TableId.INBOX, _partitions(scan, count))
    return merged(ranges)


def entry_rows(
    view: ReadView, need: ScanRequirements, ranges: list[Range]
) -> Iterator[list[InvocationRow | StateEdit]]:
    """Yields batches of the queue entries in ``ranges``."""
    for key_range in ranges:
        for batch in view.scan([key_range]):
            entries = (_entry(view, key_range.lower[0], raw) for raw in batch)
            yield [entry for entry in entries if entry is not None]


def _entry(view: ReadView, table: int, raw: RawRow) -> InvocationRow | StateEdit | None:
    if table == TableId.INVOCATIONS:
        return stored_row(view, raw.partition, split_invocation_key(raw.key), raw.value)
    if table == TableId.STATUSES:
        return read_by_status(view, raw)
    if not isinstance(_WAITING(raw.value), WaitingMutation):
        return None
    size = group_length(raw.key)
    group = raw.key[:size]
    filed, key = names_of(view, raw.partition, group)
    service, scope = split_filed_service(filed)
    return StateEdit(group, int.from_bytes(raw.key[size:]), service, key, scope)


def _statuses_of(scan: Restriction) -> set[Status]:
    """Returns the invocation statuses that can match a scan's filters on ``stage``."""
    stages, excluded = scan.equal.get("stage"), scan.unequal.get("stage", frozenset())
    return {
        status
        for status, stage in _STAGES.items()
        if stage not in excluded and (stages is None or stage in stages)
    }


def _with_id(scan: Restriction) -> dict[str, frozenset[object]]:
    """Translates a scan's equality filters on queue entries to filters on invocations.

    Only the filters on ``partition_key`` and ``entry_id`` carry over, and ``entry_id`` is renamed
    to ``id``.
    """
    names = {"entry_id": "id", "partition_key": "partition_key"}
    return {names[name]: values for name, values in scan.equal.items() if name in names}


def _partitions(scan: Restriction, count: int) -> set[int]:
    partitions = partitions_of(scan, count)
    return set(range(count)) if partitions is None else partitions


def _can_be_edit(scan: Restriction) -> bool:
    ids = scan.equal.get("entry_id")
    return (
        _EDIT in scan.equal.get("entry_kind", (_EDIT,))
        and _INBOX in scan.equal.get("stage", (_INBOX,))
        and _INBOX not in scan.unequal.get("stage", ())
        and (ids is None or len(ids_in(ids)) < len(texts_in(ids)))
    )


# --- Columns --------------------------------------------------------------------------------------


def _status(r: InvocationRow) -> str:
    if r.status in _UNSTARTED:
        return _UNSTARTED[r.status]
    if r.status is Status.QUEUED:
        return "backing-off" if r.retry_at_ms() else "started"
    if not isinstance(r.row, Completed):
        return "started"
    return OUTCOME_NAMES[outcome_of(r.row, r.failed_with())]


def _has_lock(r: InvocationRow) -> bool:
    """Returns whether an invocation holds its object's lock.

    An invocation of an exclusive handler holds the lock from when it starts until it completes.
    """
    is_exclusive = r.row.spec.target.kind == HandlerKind.EXCLUSIVE
    return is_exclusive and r.status not in (*_UNSTARTED, Status.COMPLETED)


def _runnable_at(r: InvocationRow) -> int:
    spec = r.row.spec
    return continued_at_ms(spec) or spec.execute_at_ms or spec.created_at_ms


def _run_at(r: InvocationRow) -> int | None:
    return (r.retry_at_ms() or _runnable_at(r)) if _STAGES[r.status] == _INBOX else None


def _next_at(r: InvocationRow) -> int | None:
    """Returns when an invocation is next due to start, be retried or be purged, if at all."""
    if isinstance(r.row, Completed):
        return r.row.completed_at_ms + r.row.spec.completion_retention_ms
    if r.session is not None:
        return r.session.next_retry_at_ms or None
    return r.retry_at_ms() or (_runnable_at(r) if r.status is Status.SCHEDULED else None)


def _attempts(r: InvocationRow) -> int | None:
    """Returns the ``num_attempts`` column: 0 before the invocation starts, and NULL afterwards.

    perdure doesn't track the total number of attempts.
    """
    return 0 if r.status in _UNSTARTED else None


def _retries(r: InvocationRow) -> int | None:
    if isinstance(r.row, Queued):
        return r.row.retries
    return r.session.retries if r.session is not None else _attempts(r)


def _failures(r: InvocationRow) -> int | None:
    if isinstance(r.row, Queued):
        return r.row.failures
    return r.session.failures_since_command if r.session is not None else _attempts(r)


def _latest_attempt_at(r: InvocationRow) -> int | None:
    return (r.session.last_start_at_ms or None) if r.session is not None else None


_OF_INVOCATIONS: dict[str, Callable[[InvocationRow], Any]] = {
    "partition_key": STATUS["partition_key"],
    "queue_id": STATUS["vqueue_id"],
    "stage": lambda r: _STAGES[r.status],
    "status": _status,
    "has_lock": _has_lock,
    "run_at": _run_at,
    "next_at": _next_at,
    "sequence_number": lambda r: r.row.spec.accepted_lsn,
    "entry_id": lambda r: format_invocation_id(r.id),
    "entry_kind": lambda r: _INVOCATION,
    "created_at": lambda r: r.created_at_ms,
    "transitioned_at": lambda r: modified_at_ms(r.row),
    "num_attempts": _attempts,
    "first_attempt_at": STATUS["running_at"],
    "latest_attempt_at": _latest_attempt_at,
    "first_runnable_at": _runnable_at,
    "deployment": STATUS["pinned_deployment_id"],
    "retry_attempts": _retries,
    "retry_count_since_last_stored_command": _failures,
    "canonical_id": STATUS["canonical_id"],
}
_OF_EDITS: dict[str, Callable[[StateEdit], Any]] = {
    "partition_key": lambda edit: edit.partition_key,
    "queue_id": lambda edit: edit.queue_id,
    "stage": lambda edit: _INBOX,
    "status": lambda edit: "new",
    "has_lock": lambda edit: False,
    "sequence_number": lambda edit: edit.position,
    "entry_id": lambda edit: format_edit_id(
        edit.partition_key, edit.group + edit.position.to_bytes(8)
    ),
    "entry_kind": lambda edit: _EDIT,
}


def _column(name: str) -> Callable[[Any], Any]:
    of_invocation, of_edit = _OF_INVOCATIONS[name], _OF_EDITS.get(name)

    def column(entry: InvocationRow | StateEdit) -> Any:
        if isinstance(entry, InvocationRow):
            return of_invocation(entry)
        return of_edit(entry) if of_edit is not None else None

    return column


_COLUMNS = {name: _column(name) for name in _OF_INVOCATIONS}
ENTRIES = {"id": _COLUMNS["queue_id"], **_COLUMNS}
ENTRY_STATUSES = {"vqueue_id": _COLUMNS["queue_id"], **_COLUMNS}
