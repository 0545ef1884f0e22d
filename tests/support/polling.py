"""Waits for a condition that nothing announces, by checking it repeatedly.

``wait_for`` blocks, and ``until`` is its counterpart for coroutines::

    wait_for(path.exists)
    invocation = wait_for(describe, lambda found: found["status"] == "paused")
    await until(lambda: len(received) == 2)
"""

import asyncio
import inspect
import time
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TypeVar

T = TypeVar("T")

# Only a failing test waits this long, so the limit allows for a slow and busy machine.
DEADLINE_SECONDS = 120.0


class WaitTimeout(AssertionError):
    """A condition was still false at the deadline."""


def wait_for(
    read: Callable[[], T],
    is_expected: Callable[[T], object] = bool,
    *,
    what: str | Callable[[], str] | None = None,
    details: Callable[[], str] = str,
    timeout: float = DEADLINE_SECONDS,
    interval: float | None = None,
) -> T:
    """Calls ``read`` until its result is as expected (by default, true), and returns the result.

    A failure reports the last result, ``what`` was expected, and the text that ``details`` returns,
    such as the end of a log. Checks become rarer over time, unless ``interval`` fixes the seconds
    between them.

    Raises:
        WaitTimeout: ``timeout`` seconds have passed.
    """
    __tracebackhide__ = True
    started = time.monotonic()
    while True:
        # Measured first, so that a process that was stalled checks once more before it gives up.
        elapsed = time.monotonic() - started
        found = read()
        if is_expected(found):
            return found
        if elapsed >= timeout:
            raise _timeout_error(what or _describe(read), timeout, found, details())
        time.sleep(interval or _pause(elapsed, shortest=0.02))


async def until(
    read: Callable[[], T | Awaitable[T]],
    is_expected: Callable[[T], object] = bool,
    *,
    what: str | Callable[[], str] | None = None,
    details: Callable[[], str] = str,
    timeout: float = DEADLINE_SECONDS,  # noqa: ASYNC109 - the failure reports the last result
) -> T:
    """Like ``wait_for``, but lets the event loop run. ``read`` may return an awaitable.

    It uses the clock of the event loop, so it also works in simulated time.
    """
    __tracebackhide__ = True
    loop = asyncio.get_running_loop()
    started = loop.time()
    while True:
        elapsed = loop.time() - started
        found = read()
        if inspect.isawaitable(found):
            found = await found
        if is_expected(found):
            return found
        if elapsed >= timeout:
            raise _timeout_error(what or _describe(read), timeout, found, details())
        await asyncio.sleep(_pause(elapsed, shortest=0.002))


def _pause(elapsed: float, shortest: float) -> float:
    # Checks become rarer, because each takes CPU time from the work that the test is waiting for.
    return min(max(elapsed / 8, shortest), 0.5)


def _describe(read: Callable[[], object]) -> str:
    code = getattr(read, "__code__", None)
    if code is None:
        return repr(read)
    return f"{code.co_name} ({Path(code.co_filename).name}:{code.co_firstlineno})"


def _timeout_error(
    what: str | Callable[[], str], timeout: float, found: object, details: str
) -> WaitTimeout:
    subject = what() if callable(what) else what
    return WaitTimeout(
        f"timed out after {timeout:g} s waiting for: {subject}\nlast result: {found!r}\n{details}"
    )
