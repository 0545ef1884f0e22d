"""Stops an async handler that uses a future in place of its value, as in ``if is_fraud(order):``.

A future is always true. Correct code tests one too, as in ``if pending: await pending``, so a use
counts only if nothing can await the future afterwards.
"""

import asyncio
import dis
from functools import lru_cache
from types import CodeType, FrameType

from perdure.sdk.detectors.held_values import TESTS, may_await
from perdure.sdk.errors import MissingAwait
from perdure.sdk.mistakes import isolating_check
from perdure.sdk.runtime.asyncio_internals import has_callbacks
from perdure.sdk.runtime.call_origins import is_own_call
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.stops import stop
from perdure.sdk.runtime.waiting import has_lost_race
from perdure.sdk.source_location import find_user_code


@isolating_check()
def check_use(
    attempt: HandlerAttempt, pending: object, frame: FrameType, checked: set[tuple[CodeType, int]]
) -> None:
    """Stops if ``frame`` is testing or formatting a future or promise that it won't await.

    ``checked`` collects the places that have proved correct, so that a loop costs only one search.
    """
    if isinstance(pending, asyncio.Future) and (
        pending.done() or has_callbacks(pending) or has_lost_race(pending)
    ):
        return
    place = frame.f_code, frame.f_lasti
    if place in checked or not ((verb := _describe_use(*place)) and is_own_call(frame)):
        return
    if may_await(attempt, pending, frame):
        checked.add(place)
    else:
        text = f"{find_user_code()} {verb} a pending result instead of its value. Add `await`"
        stop(attempt, MissingAwait(text))


@lru_cache(maxsize=4096)
def _describe_use(code: CodeType, offset: int) -> str:
    """Returns a verb if the instruction at ``offset`` uses up its operand, and otherwise ""."""
    names = [each.opname for each in dis.get_instructions(code) if each.offset <= offset]
    *_, previous, name = (each for each in names if each != "EXTENDED_ARG")
    if name.startswith("FORMAT_"):
        return "formats"
    # In ``await (pending or charge())``, the operand is also the value of the expression.
    return "tests" if name.startswith(TESTS) and previous != "COPY" else ""
