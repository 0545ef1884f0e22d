"""Reports that an invocation was replayed with different arguments."""

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.engine.tables.invocations import Inboxed, Invocation, Scheduled


class ChangedArguments(msgspec.Struct, kw_only=True):
    """The first step or call that was replayed with different arguments on the same deployment.

    `index` is its journal entry, unless it belongs to an earlier run. `location` is its source
    location, if known. `message` explains the usual causes. The arguments themselves aren't stored.
    """

    at: Time
    message: str
    index: Given[Count] = UNSET
    location: Given[str] = UNSET


def changed_arguments_of(row: Invocation) -> Given[ChangedArguments]:
    """Returns an invocation's changed arguments, or UNSET if no replay has reported any."""
    holder = row.spec.prefix if isinstance(row, Scheduled | Inboxed) else row.progress
    if holder is None or (changed := holder.changed_arguments) is None:
        return UNSET
    where = f" at {changed.location}" if changed.location else ""
    entry = "in an earlier run" if changed.index is None else f"journal entry {changed.index}"
    return ChangedArguments(
        at=format_time(changed.at_ms),
        message=(
            f"The step or call{where} ({entry}) was replayed with different arguments on the same "
            "deployment, so later steps may have used other values than earlier ones. The usual "
            "cause is a random value or the current time, such as `uuid.uuid4()` or "
            "`datetime.now()`: use perdure's `uuid4()` and `now()` instead. Read other values that "
            "can change, such as settings and global variables, in a step."
        ),
        index=UNSET if changed.index is None else changed.index,
        location=changed.location or UNSET,
    )
