"""Ends cancelled invocations whose handler can't observe the cancellation.

SDKs raise a cancellation only when the handler waits. If the handler always fails before that
point, it never sees the cancellation and would keep being retried. A cancellation also goes unseen
while no worker with compatible code is connected.
"""

import re

from perdure.core.errors import HandlerFailed
from perdure.core.ids import InvocationId, format_invocation_id
from perdure.core.limits import EVENT_TEXT_CHARACTERS_MAX
from perdure.engine.commands.effects import Append, Effect, Fail
from perdure.engine.invocations.coalesced_callers import invocation_of_call
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.engine.outcomes import CANCELED
from perdure.engine.tables.invocations import Invoked, Progress
from perdure.engine.tables.journal import (
    AttemptFailure,
    completion_suffix,
    signal_suffix,
    unpack_notification,
)
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import MessageType, is_command

# Numbers, times, addresses and ids in messages differ from one attempt to the next.
_NUMBER = re.compile(r"[0-9a-fx:.-]*[0-9][0-9a-fx:.-]*", re.IGNORECASE | re.ASCII)


def cancelled_at(store: PartitionStore, invocation: InvocationId) -> int | None:
    """Returns the journal index of the latest cancel signal, or None if there isn't one.

    The invocation must be unfinished.
    """
    signal = store.notifications.get(invocation, signal_suffix(CANCEL_SIGNAL))
    return None if signal is None else unpack_notification(signal)[0]


def fails_as_before_cancel(
    store: PartitionStore, invocation: InvocationId, progress: Progress, failure: AttemptFailure
) -> bool:
    """Returns whether ``failure`` shows that the handler never saw its cancellation.

    The evidence is that the handler failed with the same error just before and just after the
    cancellation. It must not have recorded a command or suspended in between. Failures to reach the
    service don't count, because the handler may still get a chance to clean up.
    """
    signal_index = cancelled_at(store, invocation)
    if failure.error_code != HandlerFailed.code or signal_index is None or not progress.event_count:
        return False
    last = store.events.get(invocation, index_suffix(progress.event_count - 1))
    if last is None or last.failure is None or last.after_index >= signal_index:
        return False
    if _essence(last.failure) != _essence(failure):
        return False
    return not _has_command_after(store, invocation, progress, last.after_index)


def has_pending_cancel(store: PartitionStore, invocation: InvocationId, progress: Progress) -> bool:
    """Returns whether the handler has yet to react to a cancellation.

    Any command recorded after the cancel signal counts as a reaction.
    """
    signal_index = cancelled_at(store, invocation)
    return signal_index is not None and not _has_command_after(
        store, invocation, progress, signal_index
    )


def end_cancelled(
    store: PartitionStore, invocation: InvocationId, failure: AttemptFailure
) -> list[Effect]:
    """Returns the effects that complete an invocation as cancelled without running its handler.

    They also cancel the invocation's pending calls, except for compensations. The effects may
    not fit in one log record.
    """
    row = store.invocations.get(invocation)
    assert isinstance(row, Invoked)
    return [*_cancel_calls(store, invocation, row.progress), Fail(CANCELED, failure, True)]


def _has_command_after(
    store: PartitionStore, invocation: InvocationId, progress: Progress, index: int
) -> bool:
    following = range(index + 1, progress.journal_length)
    entries = (store.journal.get(invocation, index_suffix(each)) for each in following)
    return any(entry is not None and is_command(entry.type) for entry in entries)


def _cancel_calls(
    store: PartitionStore, invocation: InvocationId, progress: Progress
) -> list[Effect]:
    """Returns the commands that the SDK would send to cancel the invocation's pending calls."""
    effects: list[Effect] = []
    for index in range(1, progress.journal_length):
        entry = store.journal.get(invocation, index_suffix(index))
        if entry is None or entry.call is None or entry.type != MessageType.CALL_COMMAND:
            continue
        call = pb.CallCommandMessage.FromString(entry.payload)
        if call.is_compensation:
            continue
        child = invocation_of_call(
            store, invocation, entry.call, call.invocation_id_notification_idx
        )
        result = completion_suffix(call.result_completion_id)
        if child is not None and store.notifications.get(invocation, result) is None:
            signal = pb.SendSignalCommandMessage(
                target_invocation_id=format_invocation_id(child),
                idx=CANCEL_SIGNAL,
                void=pb.Void(),
                is_propagated=True,
            )
            effects.append(Append(int(MessageType.SEND_SIGNAL_COMMAND), signal.SerializeToString()))
    return effects


def mask_numbers(message: str) -> str:
    """Masks numbers, times and ids, so that messages for the same error compare equal."""
    return _NUMBER.sub("#", message[:EVENT_TEXT_CHARACTERS_MAX])


def _essence(failure: AttemptFailure) -> tuple[object, ...]:
    """Returns a key for comparing failures. Numbers, times and IDs in the message are ignored."""
    message = mask_numbers(failure.message)
    return failure.code, failure.error_code, failure.command_index, message
