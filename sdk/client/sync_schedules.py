"""The blocking counterpart of ``Schedules``, for ``SyncClient``."""

from typing import Any, ParamSpec

from perdure.sdk.api.handlers import BoundHandler, Handler
from perdure.sdk.api.schedules import Schedule
from perdure.sdk.client.schedules import ListedSchedule, Schedules
from perdure.sdk.client.sync_started import Runner
from perdure.sdk.options import Duration

P = ParamSpec("P")


class SyncSchedules:
    """The blocking version of ``Schedules``. Get it from ``SyncClient.schedules``."""

    def __init__(self, schedules: Schedules, runner: Runner) -> None:
        self._schedules = schedules
        self._runner = runner

    def create(
        self,
        name: str,
        schedule: Schedule | Duration | str,
        handler: Handler[P, Any] | BoundHandler[P, Any],
        /,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Creates or replaces a schedule. See ``Schedules.create``."""
        # The runner's loop may not see the caller's context variables.
        body = self._schedules._encode(schedule, handler, args, kwargs)
        self._runner.run(self._schedules._put(name, body))

    def list(self, *, prefix: str = "") -> list[ListedSchedule]:
        """Returns the schedules, sorted by name. See ``Schedules.list``."""
        return self._runner.run(self._schedules.list(prefix=prefix))

    def pause(self, name: str) -> None:
        """Pauses a schedule. See ``Schedules.pause``."""
        self._runner.run(self._schedules.pause(name))

    def resume(self, name: str) -> None:
        """Resumes a paused schedule. See ``Schedules.resume``."""
        self._runner.run(self._schedules.resume(name))

    def delete(self, name: str) -> None:
        """Deletes a schedule and its history. See ``Schedules.delete``."""
        self._runner.run(self._schedules.delete(name))
