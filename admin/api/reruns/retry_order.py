"""Determines the order in which a bulk retry processes its invocations.

1. Child workflows and awaited calls with an idempotency key come first. Retrying their caller
   doesn't start them again, so the caller would otherwise receive their old failure.
2. Cancelled and killed invocations that have made calls come next. Until they have been retried, it
   isn't known whether they will repeat those calls.
3. All other invocations come last.

Within each phase, the calls to an object are retried one by one, in their original order.
"""

import asyncio
from collections.abc import Iterable, Sequence
from itertools import chain, groupby, islice
from typing import Annotated

import msgspec

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.permissions import limited_viewer
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.admin.api.invocations.listing import read_by_id
from perdure.admin.api.reruns.retry_forwarding import by_partition, post_to_leader
from perdure.admin.api.reruns.safety.repeated_calls import has_been_stopped
from perdure.core.errors import PerdureError
from perdure.core.ids import InvocationId, PartitionId, format_invocation_id, partition_key_of
from perdure.core.limits import BATCH_INVOCATIONS_MAX
from perdure.engine.invocations.shared_calls import call_in
from perdure.engine.tables.invocations import (
    Completed,
    HandlerKind,
    Spec,
    first_created_at_ms,
    lock_of,
    origin_of,
    split_target_key,
    target_key,
)
from perdure.engine.tables.partition_store import PartitionStore

_PATH = "/internal/retries/positions"
_CHILDREN, _STOPPED, _OTHERS = range(3)
# The number of an object's latest calls that are searched for a success.
_NEWER_CALLS_MAX = 200
_END_OF_TIME_MS = (1 << 64) - 1
ROUTES = Routes("invocations")


class RetryPosition(msgspec.Struct, frozen=True, omit_defaults=True, gc=False):
    """An invocation's place in a bulk retry, which processes lower values of `rank` first.

    Invocations with the same `lock` run one at a time. `caller_id` is set if the caller has to be
    retried after this invocation, and `needs_caller` if the work is of no use otherwise.
    `is_stopped` is true if it was cancelled or killed. `error` is set if the position couldn't be
    determined.
    """

    id: str
    rank: tuple[int, ...]
    lock: str = ""
    caller_id: str = ""
    needs_caller: bool = False
    is_stopped: bool = False
    error: str = ""


class RetryPositionsRequest(msgspec.Struct):
    """The invocations to put in order."""

    invocation_ids: Annotated[list[str], msgspec.Meta(max_length=BATCH_INVOCATIONS_MAX)]


class RetryPositions(msgspec.Struct):
    """The positions of invocations in a bulk retry, in order."""

    positions: list[RetryPosition]


@ROUTES.add(
    "POST",
    _PATH,
    permission=Permission.LOOK,
    is_filtered=True,
    body=RetryPositionsRequest,
    errors=(400, 415, 422),
)
async def find_retry_positions(context: Context, request: Request) -> RetryPositions:
    """Get the order in which to retry invocations that span several batches."""
    ids = request.json(RetryPositionsRequest).invocation_ids
    if (viewer := limited_viewer(request.caller)) is not None:
        visible, _ = await read_by_id(context, [*map(parse_invocation, ids)], viewer)
        ids = [*visible]
    return RetryPositions(await read_positions(context, ids))


async def read_positions(context: Context, ids: Iterable[str]) -> list[RetryPosition]:
    """Returns the positions of one batch of invocations, sorted by rank."""

    async def read(partition: PartitionId, ids: list[str]) -> list[RetryPosition]:
        try:
            if context.forwarder.is_local(partition):
                return [_position_of(context, id) for id in ids]
            body = RetryPositionsRequest(ids)
            return (await post_to_leader(context, partition, _PATH, body, RetryPositions)).positions
        except PerdureError as error:
            return [RetryPosition(id, (_OTHERS,), error=str(error)) for id in ids]

    parts = await asyncio.gather(*(read(*each) for each in by_partition(context, ids).items()))
    return sorted(chain.from_iterable(parts), key=lambda each: each.rank)


def split_into_rounds(positions: Sequence[RetryPosition]) -> list[list[RetryPosition]]:
    """Splits sorted positions into consecutive rounds, each of which may run concurrently."""
    rounds: list[list[RetryPosition]] = []
    for _, phase in groupby(positions, lambda each: each.rank[0]):
        first = len(rounds)
        earliest: dict[str, int] = {}  # by lock, and by the ID of a caller
        for each in _callees_first([*phase]):
            number = max(earliest.get(each.lock, first), earliest.get(each.id, first))
            if number == len(rounds):
                rounds.append([])
            rounds[number].append(each)
            for name in filter(None, (each.lock, each.caller_id)):
                earliest[name] = max(earliest.get(name, 0), number + 1)
    return rounds


def has_newer_success(store: PartitionStore, id: InvocationId, spec: Spec) -> bool:
    """Returns whether an object has successfully run a call that came after this one."""
    if spec.target.kind != HandlerKind.EXCLUSIVE:
        return False
    age, lock = _age_of(store, id, spec), lock_of(spec)
    lower, upper = (target_key(spec.target, at_ms, id) for at_ms in (0, _END_OF_TIME_MS))
    for key in islice(store.targets.keys_back(lower, upper), _NEWER_CALLS_MAX):
        row = store.invocations.get(other := split_target_key(key)[2])
        if not isinstance(row, Completed) or not row.is_success:
            continue
        if lock_of(row.spec) == lock and _age_of(store, other, row.spec) > age:
            return True
    return False


def _callees_first(positions: list[RetryPosition]) -> list[RetryPosition]:
    """Moves callers behind their callees. Ranks can't do so for those that end simultaneously."""
    ordered: list[RetryPosition] = []
    callees: dict[str, list[RetryPosition]] = {}
    for each in positions:
        callees.setdefault(each.caller_id, []).append(each)
    stack = positions[::-1]
    while stack:
        if waiting := callees.pop(stack[-1].id, None):
            stack += reversed(waiting)
        else:
            ordered.append(stack.pop())
    return [*dict.fromkeys(ordered)]


def _position_of(context: Context, text: str) -> RetryPosition:
    id = parse_invocation(text)
    store = context.gateway.store(partition_key_of(id))
    row = store.invocations.get(id)
    if not isinstance(row, Completed):
        return RetryPosition(text, (_OTHERS,))
    spec = row.spec
    age, lock, caller = _age_of(store, id, spec), lock_of(spec).hex(), spec.source.caller_lineage()
    is_workflow = spec.target.kind == HandlerKind.WORKFLOW_RUN
    is_stopped = has_been_stopped(store, id)
    if caller is not None and (is_workflow or (spec.idempotency_key and spec.sink)):
        # A child that makes its parent fail completes first, even if both are reruns.
        tiebreak = age if spec.target.kind == HandlerKind.EXCLUSIVE else (-spec.created_at_ms,)
        caller_id = format_invocation_id(spec.sink.caller if spec.sink else caller.origin)
        # Reruns from earlier releases don't know whether they were awaited.
        was_awaited = spec.prefix is not None and spec.prefix.was_awaited
        may_be_awaited = spec.sink is not None or was_awaited or not first_created_at_ms(spec)
        needs_caller = may_be_awaited and not spec.source.is_cleanup
        rank = (_CHILDREN, row.completed_at_ms, *tiebreak)
        return RetryPosition(text, rank, lock, caller_id, needs_caller, is_stopped)
    has_called = is_stopped and any(call_in(entry) for _, entry in store.journal.scan(id))
    phase = _STOPPED if has_called else _OTHERS
    return RetryPosition(text, (phase, *age), lock, is_stopped=is_stopped)


def _age_of(store: PartitionStore, id: InvocationId, spec: Spec) -> tuple[int, int]:
    """Sort key: when the call was originally due, so that a rerun keeps the original's place."""
    lsn = (spec.run.origin_lsn if spec.run is not None else 0) or spec.accepted_lsn
    if (original := store.invocations.get(origin_of(id, spec))) is None:
        return 0, lsn  # It has expired, so it is older than those that haven't.
    return max(original.spec.created_at_ms, original.spec.execute_at_ms), lsn
