"""Counts each handler's calls and troubled calls by deployment, so that versions can be judged.

A call is *troubled* if it fails, keeps retrying, or is paused by a failure. The counts only grow,
and are lost on restart. ``admin/rollouts`` adds them up and stores what it needs.
"""

from collections.abc import Container

from perdure.core.django_tasks import DJANGO_SERVICE, task_name
from perdure.core.ids import InvocationId
from perdure.core.limits import NAME_BYTES_MAX
from perdure.engine.commands.actions import InvocationEnded
from perdure.engine.tables.invocations import InvocationOutcome, Target

# Callers choose the names of Django tasks. Beyond this many rows, further tasks share one.
ROWS_MAX = 5_000
# The number of unfinished troubled calls that are remembered, so that each counts only once.
_REMEMBERED_MAX = 10_000
_SUCCEEDED = InvocationOutcome.SUCCEEDED


class VersionCounts:
    """The counts of the partitions that this node leads, or has led since it started."""

    def __init__(self) -> None:
        # Maps a deployment, service, handler and Django task to its good and troubled calls.
        self.rows: dict[tuple[str, str, str, str], list[int]] = {}
        self._troubled: dict[InvocationId, str] = {}

    def add_end(self, target: Target, ended: InvocationEnded) -> None:
        """Counts a finished invocation, unless it was cancelled or has never been attempted."""
        counted_on = self._troubled.pop(ended.id, None) if self._troubled else None
        if (pin := ended.pin) is None:
            return
        if ended.outcome is _SUCCEEDED:
            self._find_row(pin.deployment_id, target)[0] += 1
        elif ended.has_failed and counted_on is None:
            self._find_row(pin.deployment_id, target)[1] += 1

    def add_trouble(self, id: InvocationId, target: Target, deployment: str) -> None:
        """Counts an invocation that keeps failing or has given up, once for each deployment."""
        if self._troubled.get(id) != deployment:
            self._troubled[id] = deployment
            self._find_row(deployment, target)[1] += 1
            if len(self._troubled) > _REMEMBERED_MAX:
                del self._troubled[next(iter(self._troubled))]

    def keep(self, deployments: Container[str]) -> None:
        """Discards the counts of all other deployments."""
        self.rows = {key: row for key, row in self.rows.items() if key[0] in deployments}

    def _find_row(self, deployment: str, target: Target) -> list[int]:
        task = ""
        if DJANGO_SERVICE in target.service:  # This test saves other handlers a call.
            task = (task_name(target.service, target.key) or "")[:NAME_BYTES_MAX]
        key = deployment, target.service, target.handler, task
        if (row := self.rows.get(key)) is None:
            shared = deployment, target.service, target.handler, ""
            row = self.rows.setdefault(key if len(self.rows) < ROWS_MAX else shared, [0, 0])
        return row
