"""Reports an invocation's move from one deployment to another."""

from typing import Literal

import msgspec
from msgspec import UNSET

from perdure.admin.api.http.json_types import Count, Given, Time, format_time
from perdure.engine.tables.invocations import Progress
from perdure.node.invoker.session.session_statistics import SessionStatistics


class DeploymentMove(msgspec.Struct, kw_only=True):
    """An invocation's most recent switch from one deployment to another.

    `after_index` is the last journal entry before the switch. `cause` is `resume` if an operator
    chose the new deployment, and `automatic` if the previous one had no workers left.
    """

    from_deployment: str
    to_deployment: str
    at: Time
    after_index: Count
    cause: Literal["resume", "automatic"]


def move_of(progress: Progress, session: SessionStatistics | None) -> Given[DeploymentMove]:
    """Returns an invocation's latest move between deployments, or UNSET if it hasn't moved."""
    if progress.pin is None:
        return UNSET
    pinned, move = progress.pin.deployment_id, progress.code_move
    attempted = session.deployment_id if session is not None else None
    # The pin changes only with the next journal entry, which a long or failing step delays.
    if session is not None and attempted and attempted != pinned and not session.is_incompatible:
        return DeploymentMove(
            from_deployment=pinned,
            to_deployment=attempted,
            at=format_time(session.last_start_at_ms),
            after_index=progress.journal_length - 1,
            cause="automatic",
        )
    if move is None:
        return UNSET
    return DeploymentMove(
        from_deployment=move.from_deployment,
        to_deployment=pinned,
        at=format_time(move.at_ms),
        after_index=move.after_index,
        cause="resume" if move.is_requested else "automatic",
    )
