"""Stops real time for the ``durable`` fixture, for tests that check when something is due."""

import pytest

from perdure.testing import Durable


def freeze_clock(durable: Durable, monkeypatch: pytest.MonkeyPatch) -> None:
    """Makes the fixture's clock move only when it skips ahead, however slow the machine is.

    Freezing the system's wall clock isn't enough, because the event loop's timers are monotonic.
    """
    clock = durable._engine.clock
    clock.follow_test()
    frozen_at = clock._system.monotonic()
    monkeypatch.setattr(clock._system, "monotonic", lambda: frozen_at)
    monkeypatch.setattr(clock, "follow_test", lambda: None)
