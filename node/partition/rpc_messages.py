"""The RPC messages that nodes exchange about partitions. Their tags start at 0x0401."""

from perdure.cluster.protocol.message_codec import Message, Request
from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Accepted, Existing, OperatorResult, Outcome, Rejected
from perdure.engine.tables.invocations import Result, Target


class Applied(Message, frozen=True, tag=0x0401):
    """The response to ``Propose``, with any outcome that the command produced."""

    # For an invocation, either ``accepted`` or ``existing`` is set.
    accepted: int | None = None
    existing: tuple[int, Result | None, int, bool] | None = None
    # The outcome of an operator's request.
    verdict: str | None = None
    # Set if the caller is waiting for the invocation and it has already finished.
    result: Result | None = None
    # The fields of ``Rejected``.
    refused: tuple[str, str, int] | None = None
    # The invocation that the call joined.
    run: InvocationId | None = None
    # Whether the leader will send ``ResultPushed``.
    will_push: bool = False


class Propose(Request[Applied], frozen=True, tag=0x0402):
    """Asks the partition's leader to apply an encoded command."""

    partition: int
    partition_key: int
    command: bytes
    # Whether the sender will go on to wait for the invocation's result.
    is_awaited: bool = False
    # If nonzero, the sender accepts a ``ResultPushed`` with this ticket.
    ticket: int = 0


class ResultPushed(Message, frozen=True, tag=0x0418):
    """Pushes an invocation's result to the node that proposed the invocation.

    If ``result`` is None or this message is lost, that node falls back to ``WatchInvocation``.
    """

    ticket: int
    result: Result | None = None


class InvocationFound(Message, frozen=True, tag=0x0403):
    """Response to ``FindInvocation``. ``target`` is None if the invocation is unknown."""

    target: Target | None
    result: Result | None
    expires_at_ms: int
    # Whether an attempt has started.
    is_started: bool = True
    # For a lookup by workflow key, the invocation that the key resolved to.
    id: InvocationId | None = None


class FindInvocation(Request[InvocationFound], frozen=True, tag=0x0404):
    """Asks the partition's leader for an invocation's target and result."""

    partition: int
    invocation: InvocationId
    # Whether ``invocation`` was derived from a workflow key. See ``Gateway.look_up``.
    is_key: bool = False
    # See ``encode_tenant``.
    tenant: bytes = b""


class KeyHolderFound(Message, frozen=True, tag=0x0438):
    """Response to ``FindKeyHolder``. ``invocation`` is None if the key is free."""

    invocation: InvocationId | None = None


class FindKeyHolder(Request[KeyHolderFound], frozen=True, tag=0x0439):
    """Asks the partition's leader which unfinished invocation holds a unique key."""

    partition: int
    digest: bytes
    workflow: InvocationId | None = None
    # See ``encode_tenant``.
    tenant: bytes = b""


class WaitsFound(Message, frozen=True, tag=0x043A):
    """Response to ``FindWaits``, with the fields of ``Waits``."""

    pools: tuple[str, ...]
    invocations: tuple[InvocationId, ...]


class FindWaits(Request[WaitsFound], frozen=True, tag=0x043B):
    """Asks the partition's leader what some of its invocations are waiting for."""

    partition: int
    invocations: tuple[InvocationId, ...]


class Ended(Message, frozen=True, tag=0x0405):
    """Response to ``WatchInvocation``: the result of the invocation."""

    result: Result


class WatchInvocation(Request[Ended], frozen=True, tag=0x0406):
    """Asks the leader to respond with an invocation's result when it finishes."""

    partition: int
    invocation: InvocationId
    # Chosen by the sender, which can use it to cancel the watch with ``UnwatchInvocation``.
    ticket: int


class UnwatchInvocation(Message, frozen=True, tag=0x0407):
    """Tells the leader that the sender is no longer waiting for an invocation's result.

    ``ticket`` identifies the ``WatchInvocation`` or ``Propose`` that asked for the result.
    """

    ticket: int


class Deliver(Message, frozen=True, tag=0x0408):
    """Carries one outbox message from partition ``source`` to partition ``target``.

    Messages are sent in order of ``sequence``.
    """

    source: int
    target: int
    sequence: int
    partition_key: int
    payload: bytes


class Delivered(Message, frozen=True, tag=0x0409):
    """Acknowledges the outbox messages numbered up to ``sequence``.

    Partition ``source`` sent the messages, and partition ``target`` has applied them.
    """

    source: int
    target: int
    sequence: int


class DeliveryRejected(Message, frozen=True, tag=0x040A):
    """Reports that partition ``target`` couldn't accept an outbox message from ``source``.

    The source then resends every message that the target hasn't acknowledged.
    """

    source: int
    target: int
    # The sequence number that the target expects next, or 0 if unknown.
    expected: int = 0


class TablesChunk(Message, frozen=True, tag=0x040B):
    """Part of the streamed response to ``CopyTables``: a batch of rows in key order.

    The first row of the stream contains the applied LSN and the apply version. From version 14, the
    other pairs are blocks of rows (see ``node/snapshots/formats/table_parts.py``).
    """

    rows: tuple[tuple[bytes, bytes], ...]


class CopyTables(Request[TablesChunk], frozen=True, tag=0x040C):
    """Requests a copy of a partition's tables, as of their last flush."""

    partition: int


class LeaderStarted(Message, frozen=True, tag=0x0412):
    """Announces the sender as the partition's new leader, so waiting requests can be routed."""

    partition: int
    epoch: int


class MessagesDropped(Message, frozen=True, tag=0x0413):
    """Tells partition ``target`` to stop waiting for deleted outbox messages.

    After data loss, ``target`` may ask again for acknowledged messages. Partition ``source`` has
    deleted the messages up to ``sequence``, and so can't resend them.
    """

    source: int
    target: int
    sequence: int


def encode_outcome(outcome: Outcome) -> Applied:
    """Converts a command's outcome to the ``Applied`` response for the node that proposed it."""
    match outcome:
        case Accepted():
            return Applied(accepted=outcome.execute_at_ms, run=outcome.invocation)
        case Existing():
            fields = (outcome.execute_at_ms, outcome.result, outcome.expires_at_ms)
            return Applied(existing=(*fields, outcome.is_repeat), run=outcome.invocation)
        case Rejected():
            return Applied(refused=(outcome.pool, outcome.pattern, outcome.retry_after_ms))
        case OperatorResult():
            return Applied(verdict=outcome.value)
        case _:
            return Applied()


def decode_outcome(applied: Applied) -> Outcome:
    """Reconstructs a command's outcome from the leader's ``Applied`` response."""
    if applied.accepted is not None:
        return Accepted(applied.accepted, applied.run)
    if applied.existing is not None:
        return Existing(*applied.existing, applied.run)
    if applied.refused is not None:
        return Rejected(*applied.refused)
    return OperatorResult(applied.verdict) if applied.verdict is not None else None
