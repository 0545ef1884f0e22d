"""Scenarios that plain asyncio can play too: they have no faults, and stories share nothing."""

from tests.simulation.harness.product.effects.tree import Call
from tests.simulation.harness.product.scenario import Value


class Story(Value):
    """A call, and how many seconds after sending it the client signals or cancels it."""

    call: Call
    signals: tuple[float, ...] = ()
    cancel: float | None = None


class Scenario(Value):
    """Stories that all start together."""

    stories: tuple[Story, ...] = ()
    suspends_early: bool = False
    has_sync_handlers: bool = False
