"""An endpoint that changes some of an object's state values, and reports the outcome.

An edit that waits in a locked object's inbox may be discarded long after the response. This
endpoint therefore waits for the lock itself, and proposes the edit only when the object is free.
"""

import asyncio
from collections.abc import Container
from typing import Annotated

import msgspec
from msgspec import UNSET

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_object
from perdure.admin.api.http.json_types import Count, Given
from perdure.admin.api.http.preconditions import (
    IF_ABSENT,
    IF_MATCHING,
    check_absent,
    check_matching,
)
from perdure.admin.api.http.requests import Request
from perdure.admin.api.objects.location import SCOPE, ObjectLocation, location_of
from perdure.admin.api.objects.state import check_editable
from perdure.admin.api.objects.value_readers import find_readers
from perdure.core.errors import BadRequest, Conflict, OutcomeUnknown
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.engine.commands.actions import OperatorResult
from perdure.engine.commands.commands import PatchState
from perdure.engine.invocations.journal_view import journal_of
from perdure.engine.objects import state_entries, state_version
from perdure.engine.tables.invocations import FlowControl, Started
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.registry.value_check import explain_state_name, find_value_problem
from perdure.proto import service_pb2 as pb

_Value = list[Annotated[int, msgspec.Meta(ge=0, le=255)]] | str | None
_State = dict[bytes, bytes]
# Together, these stay well below the timeout of a forwarded request.
_POLLS_MAX = 60
_POLL_SECONDS = 0.05
_ENTRIES_SEARCHED_MAX = 1000
_READS = (pb.GetEagerStateCommandMessage, pb.GetLazyStateCommandMessage)
ROUTES = Routes("services")


class StateChanges(msgspec.Struct):
    """Changes to an object's state. Values are strings or arrays of bytes, and null means absent.

    The changes are made only if the values in `expected` are still stored.
    """

    values: dict[str, _Value]
    expected: dict[str, _Value] = {}


class StateChanged(msgspec.Struct):
    """The state has been changed.

    If `blocked_invocation` is set, that call has recorded an unreadable value that was replaced. It
    keeps failing until you rerun it from the journal entry `blocked_entry`.
    """

    blocked_invocation: Given[str] = UNSET
    blocked_entry: Given[Count] = UNSET


@ROUTES.add(
    "PATCH",
    "/perdure/state/{service}/{key}",
    permission=Permission.EDIT,
    routing=by_object,
    query=(SCOPE, IF_ABSENT, IF_MATCHING),
    body=StateChanges,
    errors=(400, 404, 409, 415, 422, 503),
)
async def change_state(context: Context, request: Request) -> StateChanged:
    """Set or remove some of an object's state values, and leave the others unchanged.

    A value that doesn't match its field's type is refused. If a call holds the object's lock for
    more than three seconds, nothing changes and the status is 409. Replacing a value that the code
    can't read doesn't need the lock.
    """
    service, key = request.parameters["service"], request.parameters["key"]
    body, location = request.json(StateChanges), location_of(request)
    values = {name: _to_bytes(value) for name, value in body.values.items()}
    has_lock = check_editable(context, service, key, is_clearing={*values.values()} <= {None})
    flow = FlowControl(location.scope) if location.scope else None
    reason = "keeps changing"
    for _ in range(_POLLS_MAX):
        state = _read(context, location)
        _check_preconditions(request, body, state)
        store = context.gateway.store(location.partition_key)
        lock = store.locks.get(location.group) if has_lock else None
        holder = lock.holder if lock is not None else None
        readers = find_readers(context, store, service, [holder] if holder else [])
        for name, value in values.items():
            if value is not None and name.encode() not in state:
                check_matching(request, explain_state_name(readers, name))
            if value is not None and (problem := find_value_problem(readers, "state", name, value)):
                raise BadRequest(f"{service} can't read this value for {name!r}: {problem}")
        # No call can have used such values, and one that needs them would never release the lock.
        is_repair = all(
            name.encode() in state
            and find_value_problem(readers, "state", name, state[name.encode()])
            for name in values
        )
        if lock is None or is_repair:
            version, entries = state_version([*state.items()]), _merge(state, values)
            command = PatchState(service, key, has_lock and not is_repair, version, entries, flow)
            outcome = await context.propose(command, location.partition_key)
            if outcome is OperatorResult.DONE:
                return _find_blocked(store, holder, values) if holder else StateChanged()
            if outcome is None:
                await _await_queued(context, location, values)
                return StateChanged()
        elif holder:
            reason = f"is locked by {format_invocation_id(holder)}"
        await asyncio.sleep(_POLL_SECONDS)
    raise Conflict(
        f"nothing was changed, because {service}/{key} {reason}. Try again when the call has "
        "finished, or cancel it"
    )


def _check_preconditions(request: Request, body: StateChanges, state: _State) -> None:
    for name in body.values:
        check_absent(request, f"the state value {name!r}", exists=name.encode() in state)
    for name, value in body.expected.items():
        if state.get(name.encode()) != _to_bytes(value):
            raise Conflict(f"nothing was changed, because {name!r} has another value by now")


def _find_blocked(store: PartitionStore, id: InvocationId, names: Container[str]) -> StateChanged:
    """Finds where the lock holder has read one of ``names``. Every retry replays the old value."""
    found = StateChanged()
    if isinstance(row := store.invocations.get(id), Started):
        journal = journal_of(store, id, row, row.progress.journal_length)
        for index, _, message in journal.commands_back(_ENTRIES_SEARCHED_MAX):
            if isinstance(message, _READS) and message.key.decode(errors="replace") in names:
                found = StateChanged(format_invocation_id(id), index)
    return found


async def _await_queued(
    context: Context, location: ObjectLocation, values: dict[str, bytes | None]
) -> None:
    """Waits for an edit that is in the inbox, because a call took the lock just before it."""
    for _ in range(_POLLS_MAX):
        state = _read(context, location)
        if all(state.get(name.encode()) == value for name, value in values.items()):
            return
        await asyncio.sleep(_POLL_SECONDS)
    raise OutcomeUnknown(
        "a call took the object's lock just before the edit, which is discarded if that call "
        "changes the state. Check the state before you try again"
    )


def _read(context: Context, location: ObjectLocation) -> _State:
    entries = state_entries(context.gateway.store(location.partition_key), location.group)
    return {entry.key: entry.value for entry in entries}


def _merge(state: _State, values: dict[str, bytes | None]) -> tuple[tuple[bytes, bytes], ...]:
    merged = state | {name.encode(): value for name, value in values.items()}
    return tuple(sorted((name, value) for name, value in merged.items() if value is not None))


def _to_bytes(value: _Value) -> bytes | None:
    if value is None:
        return None
    return value.encode() if isinstance(value, str) else bytes(value)
