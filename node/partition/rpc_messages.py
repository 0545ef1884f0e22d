"""Messages between nodes about partitions. Their numbers start at 0x0401."""

from perdure.cluster.protocol.message_codec import Message, Request
from perdure.core.ids import InvocationId
from perdure.engine.commands.actions import Accepted, Existing, OperatorResult, Outcome, Rejected
from perdure.engine.tables.invocations import Result, Target


class Applied(Message, frozen=True, tag=0x0401):
    """Response to ``Propose``: the outcome of an applied command.

    ``accepted`` or ``existing`` is set for invocations, and ``verdict`` for operators' requests.
    Other commands have no outcome. ``result``: set if the caller waits for the invocation and it
    has ended already. ``refused``: the fields of ``Rejected``. ``run``: the call has joined this
    invocation. ``will_push``: the leader will send ``ResultPushed``.
    """

    accepted: int | None = None
    existing: tuple[int, Result | None, int, bool] | None = None
    verdict: str | None = None
    result: Result | None = None
    refused: tuple[str, str, int] | None = None
    run: InvocationId | None = None
    will_push: bool = False


class Propose(Request[Applied], frozen=True, tag=0x0402):
    """Asks the partition's leader to apply an encoded command.

    ``is_awaited``: the sender will wait for the invocation's result next. ``ticket``: if not 0, the
    sender accepts a ``ResultPushed`` with this number.
    """

    partition: int
    partition_key: int
    command: bytes
    is_awaited: bool = False
    ticket: int = 0


class ResultPushed(Message, frozen=True, tag=0x0418):
    """Sends the result of an invocation to the node that proposed it, which saves a request.

    Without a result, or if this message is lost, that node sends ``WatchInvocation``.
    """

    ticket: int
    result: Result | None = None


class InvocationFound(Message, frozen=True, tag=0x0403):
    """Response to ``FindInvocation``. Without a target the invocation is unknown.

    ``is_started``: an attempt has begun. ``id``: what a workflow's key was resolved to.
    """

    target: Target | None
    result: Result | None
    expires_at_ms: int
    is_started: bool = True
    id: InvocationId | None = None


class FindInvocation(Request[InvocationFound], frozen=True, tag=0x0404):
    """Asks the partition's leader for an invocation's target and result.

    ``is_key``: as for ``Gateway.look_up``.
    """

    partition: int
    invocation: InvocationId
    is_key: bool = False


class KeyHolderFound(Message, frozen=True, tag=0x0438):
    """Response to ``FindKeyHolder``. Without an invocation the key is free."""

    invocation: InvocationId | None = None


class FindKeyHolder(Request[KeyHolderFound], frozen=True, tag=0x0439):
    """Asks the partition's leader for the unfinished invocation with a unique key."""

    partition: int
    digest: bytes
    workflow: InvocationId | None = None


class Ended(Message, frozen=True, tag=0x0405):
    """Response to ``WatchInvocation``: the result of the invocation."""

    result: Result


class WatchInvocation(Request[Ended], frozen=True, tag=0x0406):
    """Asks for an invocation's result once it has ended.

    ``ticket``: a number that the sender chooses, to cancel with ``UnwatchInvocation``.
    """

    partition: int
    invocation: InvocationId
    ticket: int


class UnwatchInvocation(Message, frozen=True, tag=0x0407):
    """Cancels the ``WatchInvocation`` or ``ResultPushed`` with the same ticket."""

    ticket: int


class Deliver(Message, frozen=True, tag=0x0408):
    """Delivers a message from the outbox of ``source`` to ``target``, in the order of
    ``sequence``."""

    source: int
    target: int
    sequence: int
    partition_key: int
    payload: bytes


class Delivered(Message, frozen=True, tag=0x0409):
    """Acknowledges that ``target`` has applied the messages of ``source`` up to ``sequence``."""

    source: int
    target: int
    sequence: int


class DeliveryRejected(Message, frozen=True, tag=0x040A):
    """Reports that ``target`` rejected a message: ``source`` resends all unacknowledged messages.

    ``expected``: the sequence that the target expects next, or 0 if unknown.
    """

    source: int
    target: int
    expected: int = 0


class TablesChunk(Message, frozen=True, tag=0x040B):
    """Rows of a partition's tables by ascending key. The first row has the applied LSN."""

    rows: tuple[tuple[bytes, bytes], ...]


class CopyTables(Request[TablesChunk], frozen=True, tag=0x040C):
    """Requests a stream of the partition's tables, as of their last flush."""

    partition: int


class LeaderStarted(Message, frozen=True, tag=0x0412):
    """Announces that the sender leads the partition now, so that waiting requests go to it."""

    partition: int
    epoch: int


class MessagesDropped(Message, frozen=True, tag=0x0413):
    """Reports that ``source`` no longer has the messages up to ``sequence`` that ``target``
    expects."""

    source: int
    target: int
    sequence: int


def encode_outcome(outcome: Outcome) -> Applied:
    """Returns the message for an outcome of another node's command."""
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
    """Returns the outcome in a message from ``encode_outcome``."""
    if applied.accepted is not None:
        return Accepted(applied.accepted, applied.run)
    if applied.existing is not None:
        return Existing(*applied.existing, applied.run)
    if applied.refused is not None:
        return Rejected(*applied.refused)
    return OperatorResult(applied.verdict) if applied.verdict is not None else None
