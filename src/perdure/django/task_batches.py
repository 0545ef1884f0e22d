"""Uses bulk requests to send the tasks that were enqueued during a transaction.

Only consecutive tasks are grouped into a request. Queues start tasks in the order they arrive, so
regrouping them would change the order in which they run.
"""

from collections.abc import Callable, Iterable
from itertools import groupby
from typing import Any

from perdure.django.execution import call_options
from perdure.django.outbox import Entry
from perdure.sdk.client.bulk_sends import BulkSend
from perdure.sdk.client.sync_client import InlineRunner, SyncCall
from perdure.sdk.errors import TerminalError


def send_tasks(
    entries: Iterable[Entry], prepare: Callable[[Entry], tuple[SyncCall, Any]], accepted: set[str]
) -> None:
    """Sends tasks in bulk, and adds each accepted task's idempotency key to ``accepted``.

    ``prepare`` returns a ``SyncCall`` configured for a task, and the handler to send the task to.

    Raises:
        TerminalError: The server rejected a task. The others have been sent.
        Unreachable: The server can't be reached.
    """
    groups, errors = [[*group] for _, group in groupby(entries, _options_of)], list[TerminalError]()
    for group in groups:
        call, handler = prepare(group[0])
        bulk = BulkSend(call._with_trace(), handler)
        try:
            InlineRunner().run(bulk.run((each.number, (each.call,)) for each in group))
        except TerminalError as error:
            errors.append(error)
        finally:
            accepted.update(each.number for each, id in zip(group, bulk.ids, strict=False) if id)
        errors += bulk.errors.values()
    if errors:
        total = sum(map(len, groups))
        errors[0].add_note(f"The server accepted {len(accepted):,} of {total:,} tasks.")
        raise errors[0]


def _options_of(entry: Entry) -> object:
    """Returns the options that tasks must have in common to share a bulk request."""
    call = entry.call
    options = call_options(entry.path, call)
    return entry.path, entry.separate_queue, options, call.run_after, entry.context
