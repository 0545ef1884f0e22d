"""Keeps a step's short timeout from firing before the step has reached the state under test."""

from collections.abc import Callable

import pytest
from tests.support.polling import wait_for

from perdure import current_step
from perdure.sdk.steps.step_attempt import StepAttempt


def start_timeouts_when(monkeypatch: pytest.MonkeyPatch, is_ready: Callable[[], object]) -> None:
    """Starts the timeouts of steps only once ``is_ready`` returns true.

    The wait blocks the event loop, so the step must run in a thread or process of its own.
    """
    start_clock = StepAttempt.start_clock

    def start_when_ready(attempt: StepAttempt) -> None:
        wait_for(is_ready)
        start_clock(attempt)

    monkeypatch.setattr(StepAttempt, "start_clock", start_when_ready)


def overrun() -> None:
    """Blocks a step's thread until it is told to stop, as a slow call would: without noticing."""
    wait_for(lambda: current_step()._should_stop)
