"""Describes *keyed calls*, which start a workflow or have an idempotency key.

The callee's id is derived from the key, so the invocation may belong to somebody else.
``ownership.py`` decides whether the caller may stop it.
"""

from perdure.core.ids import InvocationId
from perdure.engine.commands.apply_version import CALL_OWNERSHIP
from perdure.engine.commands.commands import Withdraw
from perdure.engine.tables.invocations import CallerSink, HandlerKind, Source, Spec, origin_of
from perdure.engine.tables.journal import CallInfo, keyed_call_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType


def is_keyed(call: CallInfo, message: pb.CallCommandMessage | pb.OneWayCallCommandMessage) -> bool:
    """Returns whether other callers can arrive at the same ``call.child``."""
    return call.kind == HandlerKind.WORKFLOW_RUN or message.HasField("idempotency_key")


def note_call(
    store: PartitionStore, caller: InvocationId, call: CallInfo, message: pb.CallCommandMessage
) -> None:
    """Indexes an awaited call by its callee if it is keyed, for ``has_called``."""
    if is_keyed(call, message) and store.apply_version >= CALL_OWNERSHIP:
        store.notifications.put(caller, keyed_call_suffix(call.child), 0)


def has_called(store: PartitionStore, caller: InvocationId, callee: InvocationId) -> bool:
    """Returns whether the caller's journal has a keyed call to ``callee``, other than a send."""
    return store.notifications.get(caller, keyed_call_suffix(callee)) is not None


def make_withdrawal(
    callee: InvocationId,
    caller: InvocationId,
    spec: Spec,
    reason: int | None,
    is_awaited: bool = False,
) -> Withdraw:
    """Builds the message that withdraws a handler's calls. ``spec`` describes the caller."""
    return Withdraw(
        callee,
        caller,
        accepted_lsn=spec.accepted_lsn,
        adopted=spec.prefix.adopted if spec.prefix is not None else (),
        origin=origin_of(caller, spec),
        origin_lsn=(spec.run.origin_lsn if spec.run is not None else 0) or spec.accepted_lsn,
        reason=reason,
        is_awaited=is_awaited,
    )


def one_way_sink(callee: InvocationId, source: Source) -> CallerSink:
    """Returns a placeholder for a caller without a reply address: a sender or a client.

    All runs of a handler share one placeholder. So do all clients, under the callee's own id.
    """
    lineage = source.caller_lineage()
    caller = callee if lineage is None else lineage.origin
    return CallerSink(caller, 0, 0, MessageType.CALL_INVOCATION_ID_COMPLETION)
