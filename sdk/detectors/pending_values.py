"""Stops an async handler that uses a future in place of its value, as in ``if is_fraud(order):``.

A future is always true. Correct code tests one too, as in ``if pending: await pending``, so a use
counts only if nothing can await the future afterwards.
"""

import asyncio
import dis
from functools import lru_cache
from types import CodeType, FrameType

from perdure.sdk.detectors.held_values import holds_any
from perdure.sdk.errors import MissingAwait
from perdure.sdk.mistakes import isolating_check
from perdure.sdk.runtime.asyncio_internals import has_callbacks
from perdure.sdk.runtime.call_origins import is_own_call
from perdure.sdk.runtime.handler_attempt import HandlerAttempt
from perdure.sdk.runtime.stops import stop
from perdure.sdk.runtime.waiting import has_lost_race
from perdure.sdk.source_location import find_user_code

_TESTS = ("POP_JUMP_", "TO_BOOL", "UNARY_NOT")  # each is the prefix of an instruction's name


@isolating_check()
def check_use(attempt: HandlerAttempt, pending: object, frame: FrameType) -> None:
    """Stops if ``frame`` is testing or formatting a future or promise that it won't await."""
    if isinstance(pending, asyncio.Future) and (
        pending.done() or has_callbacks(pending) or has_lost_race(pending)
    ):
        return
    verb = _describe_use(frame.f_code, frame.f_lasti)
    if verb and is_own_call(frame) and not holds_any(attempt, [pending], frame):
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
    return "tests" if name.startswith(_TESTS) and previous != "COPY" else ""
