"""The status of an invocation as operators see it, in SQL and the admin API. Pure.

The stored status ``INVOKED`` is divided by what the invoker is doing.
"""

from typing import Literal, get_args

from perdure.engine.tables.invocations import STATUS_OF, Invocation, Queued, Status
from perdure.node.invoker.session_statistics import SessionStatistics

PublicStatus = Literal[
    "scheduled", "pending", "ready", "running", "backing-off", "suspended", "paused", "completed"
]

STATUSES: tuple[PublicStatus, ...] = get_args(PublicStatus)
ALIASES: dict[str, tuple[PublicStatus, ...]] = {
    "inboxed": ("pending",),
    "invoked": ("ready", "running", "backing-off"),
}
_PUBLIC: dict[Status, PublicStatus] = {
    Status.SCHEDULED: "scheduled",
    Status.INBOXED: "pending",
    Status.QUEUED: "ready",
    Status.INVOKED: "ready",
    Status.SUSPENDED: "suspended",
    Status.PAUSED: "paused",
    Status.COMPLETED: "completed",
}


def status_of(row: Invocation, session: SessionStatistics | None) -> PublicStatus:
    """Returns the status of an invocation; ``session``: what the invoker does with it."""
    is_delayed = isinstance(row, Queued) and row.retry_at_ms > 0
    return public_status(STATUS_OF[type(row)], session, is_delayed=is_delayed)


def public_status(
    stored: Status, session: SessionStatistics | None, *, is_delayed: bool = False
) -> PublicStatus:
    """Returns the status that people see for a stored one.

    ``is_delayed``: the invocation is queued until the end of a retry delay.
    """
    if stored is Status.INVOKED and session is not None:
        is_delayed = session.is_backing_off or session.is_incompatible
        if session.is_running:
            return "running"
    return "backing-off" if is_delayed else _PUBLIC[stored]
