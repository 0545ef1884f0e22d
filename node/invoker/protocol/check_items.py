"""Reads what new code must be compatible with: a partition's journals, state and schedules."""

import re
from collections.abc import Iterator

from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.tables.futures import Future
from perdure.engine.tables.invocations import Inboxed, Scheduled, split_filed_service
from perdure.engine.tables.keys import (
    after_prefix,
    group_length,
    scoped_prefix,
    service_prefix,
    split_object_group,
)
from perdure.engine.tables.objects import StateEntry
from perdure.engine.tables.partition_store import PartitionStore
from perdure.engine.tables.schedules import split_schedule_key
from perdure.node.invoker.protocol.journal_replay import read_replay
from perdure.node.registry.catalogue import Catalogue
from perdure.proto.check import StoredJournal, StoredSchedule, StoredState
from perdure.proto.input_declarations import SENDER_HEADER

# A page is read without yielding to the event loop, so it has to be small.
STATE_PAGE_VALUES_MAX = 1_000
STATE_PAGE_BYTES_MAX = 1 << 20
_ROWS_PER_SCAN = 32  # each row can be several megabytes
_OTHER_FIELDS_MAX = 32  # each one takes a scan
_MAPPING_PREFIX = re.compile(rb"[^/]*/|[^:]*:")


async def read_journal(
    store: PartitionStore,
    catalogue: Catalogue,
    id: InvocationId,
    failure: str = "",
    idle_wait: Future | None = None,
) -> StoredJournal:
    """Reads an invocation's whole journal. Raises the same errors as ``read_replay``."""
    row = store.invocations.get(id)
    version, frames = await read_replay(store, catalogue, id, idle_wait=idle_wait)
    assert row is not None  # or there would be no journal
    target, has_begun = row.spec.target, not isinstance(row, Scheduled | Inboxed)
    name = format_invocation_id(id)
    return StoredJournal(name, target.service, target.handler, version, frames, failure, has_begun)


def read_state(
    store: PartitionStore, service: str, after: bytes = b"", limit: int = STATE_PAGE_VALUES_MAX
) -> tuple[list[StoredState], bytes | None]:
    """Reads one page of the state of a service's objects, in all scopes.

    Returns the values, and the ``after`` for the next page or None. A page exceeds its size limit
    only if it consists of a single value.
    """
    values, size = list[StoredState](), 0
    for position, key, entry in _scan_state(store, service, after):
        size += len(key) + len(entry.key) + len(entry.value)
        if values and (len(values) >= limit or size > STATE_PAGE_BYTES_MAX):
            return values, position
        name = entry.key.decode(errors="backslashreplace")
        values.append(StoredState(service, key, name, entry.value))
    return values, None


def read_other_fields(store: PartitionStore, service: str, after: bytes) -> Iterator[StoredState]:
    """Yields the rest of the object at which a page ended, with only one entry of each mapping.

    Otherwise, a large mapping could fill a sample, and hide the fields that sort after it.
    """
    group = after[: group_length(after)]
    for _ in range(_OTHER_FIELDS_MAX):
        row = next(_scan_state(store, service, after), None)
        if row is None or not row[0].startswith(group):
            return
        position, key, entry = row
        yield StoredState(service, key, entry.key.decode(errors="backslashreplace"), entry.value)
        prefix = _MAPPING_PREFIX.match(position, len(group))
        after = after_prefix(position[: prefix.end()]) if prefix else position + b"\0"


def read_schedules(store: PartitionStore) -> Iterator[StoredSchedule]:
    """Yields the schedules that may still run, except for those that a deploy replaces."""
    lower = b""
    while rows := store.schedules.scan(lower, _ROWS_PER_SCAN):
        for key, row in rows:
            may_run = row.next_ms or row.look_at_ms or row.paused_at_ms or row.queued
            if may_run and not row.definition.is_from_code:
                name = split_schedule_key(key)
                sent = dict(row.definition.headers).get(SENDER_HEADER, "")
                yield StoredSchedule(name, row.definition.call, row.definition.input, sent)
        lower = store.schedules.after(rows[-1][0])


def _scan_state(
    store: PartitionStore, service: str, start: bytes
) -> Iterator[tuple[bytes, str, StateEntry]]:
    """Yields ``(table key, object key, entry)`` from the table key ``start`` onwards."""
    first = start[: group_length(start)]
    # A service's scoped objects sort directly after its unscoped ones.
    lower, upper = max(first, service_prefix(service)), after_prefix(scoped_prefix(service))
    while (group := store.next_state_group(lower, upper)) is not None:
        lower = after_prefix(group)
        names = split_object_group(group)
        if names is None and (row := store.names.get(group)) is not None:
            names = row.service, row.key
        if names is None or split_filed_service(names[0])[0] != service:
            continue
        suffix = start[len(first) :] if group == first else b""
        count = _ROWS_PER_SCAN
        while rows := store.state.scan_from(group, suffix, count):
            yield from ((group + each, names[1], entry) for each, entry in rows)
            if len(rows) < count:
                break
            # Each scan sorts all of the object's unflushed rows, so a page must need only a few.
            suffix, count = rows[-1][0] + b"\0", min(count * 8, STATE_PAGE_VALUES_MAX)
