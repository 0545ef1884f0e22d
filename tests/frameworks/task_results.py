"""Waits for Django's tasks."""

import time
from typing import Any


def finish(result: Any) -> Any:
    """Refreshes a task's result until it has finished, and returns it."""
    deadline = time.monotonic() + 60
    while not result.is_finished:
        assert time.monotonic() < deadline, result
        time.sleep(0.02)
        result.refresh()
    return result
