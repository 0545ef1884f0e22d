"""Finds the at-most-once steps that a bulk retry must not repeat.

A journal shows whether such a step has started. Without a complete journal, a retry has to assume
the worst, but only in a cluster that uses these steps at all.
"""

import msgspec
from google.protobuf.unknown_fields import UnknownFieldSet

from perdure.access.permissions import Permission
from perdure.admin.api.http.context import Context, Routes
from perdure.admin.api.http.forwarding import by_partition_parameter
from perdure.admin.api.http.requests import Request
from perdure.admin.api.http.scatter import query_partitions
from perdure.admin.api.http.table_scan import store_of
from perdure.core.ids import PartitionId
from perdure.engine.tables.journal import Entry
from perdure.engine.tables.timers import HAS_STEP_MARKS
from perdure.node.invoker.protocol.step_starts import read_mark
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.proto.step_marks import AT_MOST_ONCE_METADATA

_PATH = "/internal/retries/started-steps"
_AT_MOST_ONCE_FIELD = 1002  # of ``RunCommandMessage``, which must not declare it
ROUTES = Routes("invocations")


class StartedSteps(msgspec.Struct, frozen=True):
    """Whether an at-most-once step has ever started. A partition that is unavailable counts too."""

    may_have_started: bool


@ROUTES.add(
    "GET", _PATH, permission=Permission.LOOK, routing=by_partition_parameter, errors=(400, 503)
)
async def get_started_steps(context: Context, request: Request) -> StartedSteps:
    """Check whether any at-most-once step has ever started. Used by bulk retries."""
    return StartedSteps(await _may_have_started(context, dict(request.query)))


async def uses_at_most_once(context: Context) -> bool:
    """Returns whether any deployment declares an at-most-once step, or one has ever started.

    The second check covers steps that a program declares only after it has been registered.
    """
    is_declared = any(
        AT_MOST_ONCE_METADATA in handler.metadata
        for deployment in context.registry.catalogue.registry.deployments.values()
        for service in deployment.services.values()
        for handler in service.handlers.values()
    )
    return is_declared or await _may_have_started(context, {})


async def _may_have_started(context: Context, query: dict[str, str]) -> bool:
    async def read(partition: int) -> StartedSteps:
        store = store_of(context, PartitionId(partition))
        return StartedSteps(bool(store.sequences.get(HAS_STEP_MARKS)))

    found = await query_partitions(context, _PATH, StartedSteps, query, read_local=read)
    return bool(found.missing) or any(each.may_have_started for each in found.results.values())


def has_started_step(journal: list[Entry]) -> bool:
    """Returns whether an at-most-once step in a journal may have had its side effect.

    A start doesn't count if the same run has cleared it, as it does after a retryable error.
    """
    declared: set[int] = set()
    may_have_run: dict[tuple[str, int], bool] = {}
    for entry in journal:
        if entry.type == MessageType.RUN_COMMAND:
            step = pb.RunCommandMessage.FromString(entry.payload)
            fields = UnknownFieldSet(step)
            if any(fields[at].field_number == _AT_MOST_ONCE_FIELD for at in range(len(fields))):
                declared.add(step.result_completion_id)
        elif (mark := read_mark(entry)) is not None:
            mark_id = pb.NotificationMessage.FromString(entry.payload).completion_id
            may_have_run[mark.run, mark_id] = mark.may_have_run
        elif declared and entry.type == MessageType.RUN_COMPLETION:
            # A rerun can retain a concurrent step's result without its marks.
            result = pb.NotificationMessage.FromString(entry.payload)
            if result.completion_id in declared and not result.HasField("failure"):
                return True
    return any(may_have_run.values())
