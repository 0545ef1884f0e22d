"""Tells a worker why it was started, so that the server can tell a deploy from a restart."""

import os
from enum import StrEnum

_VARIABLE = "_PERDURE_START_CAUSE"


class StartCause(StrEnum):
    """What has led to a worker's start."""

    START = "start"  # Its supervisor or web server has started.
    RELOAD = "reload"
    RESTART = "restart"  # It replaces a worker that has exited, been recycled or been rolled back.

    def to_environment(self) -> dict[str, str]:
        return {_VARIABLE: self.value}


def take_start_cause() -> str:
    """Returns this worker's ``StartCause``, and removes it from the environment."""
    return os.environ.pop(_VARIABLE, StartCause.START)
