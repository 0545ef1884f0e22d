"""Waits for Django's tasks."""

from typing import Any

from tests.support.polling import wait_for


def finish(result: Any) -> Any:
    """Refreshes a task's result until it has finished, and returns it."""
    if not result.is_finished:
        wait_for(result.refresh, lambda _: result.is_finished, details=lambda: repr(result))
    return result
