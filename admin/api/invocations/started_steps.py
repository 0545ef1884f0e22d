"""Determines whether retrying an invocation could repeat an at-most-once step.

A retry starts from the beginning and makes its calls again, so the journals of those calls count
too. Only a partition's leader can read them, so other nodes use an internal route.
"""

import asyncio
from typing import Literal

import msgspec
from google.protobuf.unknown_fields import UnknownFieldSet

from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import ForwardRequest, by_invocation
from perdure.admin.api.http.requests import Request, parse_invocation
from perdure.core.errors import PartitionUnavailable, PerdureError
from perdure.core.ids import InvocationId, format_invocation_id, partition_key_of, partition_of
from perdure.engine.invocations.shared_calls import call_in
from perdure.engine.tables.invocations import Completed, HandlerKind
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.access.permissions import Permission
from perdure.node.invoker.step_starts import read_mark
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType

_PATH = "/internal/invocations/{id}/started-steps"
# A batch checks all of its invocations concurrently, so each one reads only a few journals at once.
_CONCURRENT_READS_MAX = 8
_AT_MOST_ONCE_FIELD = 1002  # of ``RunCommandMessage``, which must not declare it
ROUTES = Routes("invocations")


class StartedSteps(msgspec.Struct, frozen=True):
    """Whether an invocation has started an at-most-once step.

    `next_ids` lists the invocations that it has called, and its rerun if there is one.
    """

    has_started: bool = False
    kind: Literal["call", "workflow", "reusable_workflow"] = "call"
    next_ids: tuple[str, ...] = ()


@ROUTES.add("GET", _PATH, permission=Permission.LOOK, routing=by_invocation, errors=(400, 503))
async def get_started_steps(context: Context, request: Request) -> StartedSteps:
    """Check whether an invocation has started an at-most-once step. Used by bulk retries."""
    id = parse_invocation(request.parameters["id"])
    return _read_local(context.gateway.store(partition_key_of(id)), id)


async def find_started_step(context: Context, target: InvocationId) -> InvocationId | None:
    """Returns an invocation whose at-most-once step a retry of ``target`` could repeat, if any.

    Calls with an idempotency key count as repeated, because the key may be random.

    Raises:
        PerdureError: A descendant's partition can't be read.
    """
    # Each entry also says whether ``target`` called the invocation directly.
    pending, seen = [(target, False)], {(target, False)}
    while batch := pending[-_CONCURRENT_READS_MAX:]:
        del pending[-_CONCURRENT_READS_MAX:]
        results = await asyncio.gather(*(_read(context, id) for id, _ in batch))
        for (id, is_child), steps in zip(batch, results, strict=True):
            is_attached = steps.kind == "workflow" or (steps.kind != "call" and is_child)
            if is_attached and id != target:
                continue  # The retry attaches to this workflow instead of starting it again.
            if steps.has_started:
                return id
            callees = ((parse_invocation(each), id == target) for each in steps.next_ids)
            unseen = [each for each in callees if each not in seen]
            seen.update(unseen)
            pending += unseen
    return None


async def _read(context: Context, id: InvocationId) -> StartedSteps:
    partition = partition_of(partition_key_of(id), context.gateway.partition_count)
    if context.forwarder.is_local(partition):
        return _read_local(context.gateway.store(partition_key_of(id)), id)
    path = _PATH.format(id=format_invocation_id(id))
    request = ForwardRequest(partition, "GET", path, None, None, b"")
    try:
        document = await context.forwarder.query_leader(request, wait_for_leader=True)
    except PerdureError as error:
        raise PartitionUnavailable(
            f"its calls in partition {partition} can't be checked for at-most-once steps: retry "
            "when that partition is available and all nodes are upgraded"
        ) from error
    return msgspec.convert(document, StartedSteps)


def _read_local(store: PartitionStore, id: InvocationId) -> StartedSteps:
    if (row := store.invocations.get(id)) is None:
        return StartedSteps()
    journal = [entry for _, entry in store.journal.scan(id)]
    rerun = row.rerun_as if isinstance(row, Completed) else None
    callees = dict.fromkeys(each for each in (*map(call_in, journal), rerun) if each is not None)
    steps = StartedSteps(_has_started(journal), "call", tuple(map(format_invocation_id, callees)))
    if row.spec.target.kind != HandlerKind.WORKFLOW_RUN:
        return steps
    kind = "reusable_workflow" if store.workflow_uses.get(id) else "workflow"
    return msgspec.structs.replace(steps, kind=kind)


def _has_started(journal: list[Entry]) -> bool:
    declared: set[int] = set()
    for entry in journal:
        if entry.type == MessageType.RUN_COMMAND:
            step = pb.RunCommandMessage.FromString(entry.payload)
            fields = UnknownFieldSet(step)
            if any(fields[at].field_number == _AT_MOST_ONCE_FIELD for at in range(len(fields))):
                declared.add(step.result_completion_id)
        elif (mark := read_mark(entry)) is not None:
            if mark.may_have_run:
                return True
        elif declared and entry.type == MessageType.RUN_COMPLETION:
            # A rerun can retain a concurrent step's result without its marks.
            result = pb.NotificationMessage.FromString(entry.payload)
            if result.completion_id in declared and not result.HasField("failure"):
                return True
    return False
