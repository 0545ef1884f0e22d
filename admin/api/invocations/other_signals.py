"""Explains why a signal hasn't reached its handler: it was misnamed, or lies unread."""

from perdure.admin.api.invocations.invocation_json import entry_json
from perdure.admin.api.invocations.reason_json import Reason
from perdure.core.errors import UnreadSignal
from perdure.core.ids import InvocationId
from perdure.engine.tables.invocations import Invocation, Started
from perdure.engine.tables.journal import named_signal_suffix, unpack_notification
from perdure.engine.tables.keys import index_suffix
from perdure.engine.tables.partition_store import PartitionStore

_ROWS_MAX = 256
_NAMED_MAX = 3
_NAME_CHARACTERS_MAX = 200


def describe_other_signals(store: PartitionStore, id: InvocationId, reason: Reason) -> str:
    """Lists the signals that an invocation has received, other than those it is waiting for.

    Returns a clause to append to ``reason.sentence``, such as "; it has received signal
    'approved'", or an empty string if there is nothing to add. The newest signal comes first.

    Signals that the handler has already consumed are included, because the journal doesn't
    distinguish them.
    """
    waits = reason.waits_for or ()
    awaited = {named_signal_suffix(each.name or "") for each in waits if each.kind == "signal"}
    if not awaited:
        return ""
    prefix = named_signal_suffix("")
    indexes = [
        unpack_notification(row)[0]
        for suffix, row in store.notifications.scan_from(id, prefix, _ROWS_MAX)
        if suffix.startswith(prefix) and suffix not in awaited
    ]
    names = [
        repr((entry_json(index, entry).signal_name or "")[:_NAME_CHARACTERS_MAX])
        for index in sorted(indexes, reverse=True)[:_NAMED_MAX]
        if (entry := store.journal.get(id, index_suffix(index))) is not None
    ]
    if not names:
        return ""
    more = " and others" if len(indexes) > len(names) else ""
    return f"; it has received signal{'s' if len(names) > 1 else ''} {', '.join(names)}{more}"


def describe_unread_signal(
    store: PartitionStore, id: InvocationId, row: Invocation, reason: Reason
) -> str:
    """Returns a clause with the SDK's warning about an unread signal, or an empty string.

    Every attempt repeats the warning while it applies, so only the event that ended the attempt can
    follow a current one. Within an attempt, it lapses once the handler stops awaiting that signal.
    """
    names = [each.name for each in reason.waits_for or () if each.kind == "signal"]
    count = row.progress.event_count if isinstance(row, Started) else 0
    for index in reversed(range(max(count - 2, 0), count)):
        event = store.events.get(id, index_suffix(index))
        if event and event.failure and event.failure.error_code == UnreadSignal.code:
            message = event.failure.message.removesuffix(".")
            if reason.waits_for_more or any(f"signal {name!r}" in message for name in names):
                return f"; warning {UnreadSignal.code}: {message}"
    return ""
