"""Spreads work on many sessions over several iterations of the event loop.

Every handler has its own share of sessions, so a single event can wake tens of thousands.
"""

import asyncio
from collections.abc import Callable, Sequence
from typing import TypeVar

# Starting this many attempts takes about 40 ms if each compares 50 workers.
STARTS_PER_ITERATION_MAX = 32

T = TypeVar("T")


def visit_in_batches(visit: Callable[[T], None], items: Sequence[T], first: int = 0) -> None:
    """Calls ``visit`` with each item in order, starting in the next iteration of the event loop."""
    loop, end = asyncio.get_running_loop(), first + STARTS_PER_ITERATION_MAX
    for item in items[first:end]:
        loop.call_soon(visit, item)
    if end < len(items):
        loop.call_soon(visit_in_batches, visit, items, end)
