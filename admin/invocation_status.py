"""The user-facing status of an invocation, shared by SQL and the admin API.

The tables only record that an invocation is ``INVOKED``. Whether it is ready, running or backing
off depends on its session in the invoker.
"""

from typing import Literal, get_args

from perdure.engine.tables.invocations import STATUS_OF, Invocation, Queued, Status
from perdure.node.invoker.session.session_statistics import SessionStatistics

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
    """Returns an invocation's user-facing status, given its row and its invoker session."""
    is_delayed = isinstance(row, Queued) and row.retry_at_ms > 0
    return public_status(STATUS_OF[type(row)], session, is_delayed=is_delayed)


def public_status(
    stored: Status, session: SessionStatistics | None, *, is_delayed: bool = False
) -> PublicStatus:
    """Converts a stored status to the user-facing one.

    Set ``is_delayed`` if the invocation is queued until a retry delay has passed.
    """
    if stored is Status.INVOKED and session is not None:
        is_delayed = session.is_backing_off or session.is_incompatible
        if session.is_running:
            return "running"
    return "backing-off" if is_delayed else _PUBLIC[stored]
