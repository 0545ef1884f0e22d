"""Warns of the at-most-once steps that an operator's rerun would repeat.

A bulk retry skips these invocations. A single rerun is how the operator proceeds after checking the
outcome, so it isn't refused.
"""

from perdure.admin.api.http.context import Context
from perdure.admin.api.reruns.retry_messages import Risk
from perdure.admin.api.reruns.safety.descendants import survey
from perdure.admin.api.reruns.safety.started_steps import has_started_step, uses_at_most_once
from perdure.core.errors import PartitionUnavailable
from perdure.core.ids import InvocationId, format_invocation_id, partition_key_of
from perdure.engine.invocations.children import calls_in
from perdure.engine.tables.journal import Entry
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType
from perdure.proto.step_marks import MARK_BASE

_CODE = "repeats_at_most_once"
_REASON = (
    "the rerun repeats an at-most-once step that may already have taken effect, in this invocation "
    "or one of its calls. If it has, it happens twice: check its outcome first"
)
_UNCHECKED = "some calls that the rerun repeats can't be checked for at-most-once steps right now"


async def find_repeated_steps(context: Context, target: InvocationId, cut: int) -> list[Risk]:
    """Returns a warning if a rerun that retains ``cut`` entries repeats an at-most-once step."""
    store = context.gateway.store(partition_key_of(target))
    journal = [entry for _, entry in store.journal.scan(target)]
    if has_started_step(_find_discarded(journal, cut)):
        return [Risk(_CODE, _REASON)]
    calls = [*calls_in(journal)]
    if all(call.index < cut for call in calls) or not await uses_at_most_once(context):
        return []
    kept = {format_invocation_id(call.callee) for call in calls if call.index < cut}
    try:
        work = await survey(context, format_invocation_id(target), kept, cut=cut)
    except PartitionUnavailable:  # A warning must not block a rerun that has been forced.
        return [Risk(_CODE, _UNCHECKED)]
    return [Risk(_CODE, _REASON)] if work.has_started_step else []


def _find_discarded(journal: list[Entry], cut: int) -> list[Entry]:
    """Returns the entries from ``cut`` on, except the marks of earlier, concurrent steps."""
    kept_marks = {
        MARK_BASE + pb.RunCommandMessage.FromString(entry.payload).result_completion_id
        for entry in journal[:cut]
        if entry.type == MessageType.RUN_COMMAND
    }
    return [
        entry
        for entry in journal[cut:]
        if entry.type != MessageType.RUN_COMPLETION
        or pb.NotificationMessage.FromString(entry.payload).completion_id not in kept_marks
    ]
