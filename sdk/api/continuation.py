"""Continue-as-new, which restarts a long-running handler with an empty journal."""

import sys
from asyncio import CancelledError
from typing import Any, NoReturn

from perdure.sdk.api.inputs import declared_by, encode_arguments
from perdure.sdk.runtime.except_clauses import is_caught
from perdure.sdk.runtime.handler_attempt import current
from perdure.sdk.runtime.runs import ContinueAsNew
from perdure.sdk.source_location import find_user_code


def continue_as_new(*args: Any, **kwargs: Any) -> NoReturn:
    """Ends the current run and restarts the handler with new arguments and an empty journal.

    Use it in long-running loops, whose journal would otherwise grow without limit:

        @watch.handler
        async def monitor(url: str, checks: int = 0) -> None:
            await check(url)
            await asyncio.sleep(3600)
            continue_as_new(url, checks + 1)

    The invocation retains its ID, callers, streams, state and pending signals. If you want a type
    checker to verify the arguments, call ``monitor.continue_as_new(...)`` instead.

    Args:
        args: The handler's positional arguments for the next run.
        kwargs: The handler's keyword arguments for the next run.

    Raises:
        RuntimeError: The server is Restate's. The attempt is retried.
    """
    attempt, error = current(), sys.exception()
    is_cancelled = isinstance(error, CancelledError) and attempt.cancellation.is_delivered
    if error is not None and is_cancelled and not is_caught(error):
        raise error  # passing it on to the next run would only repeat this
    handler = attempt.handler
    if attempt.definition is not None:
        handler = handler._definitions.choose_for_arguments(attempt.definition, args, kwargs)
    content = encode_arguments(attempt, handler.signature, args, kwargs)
    if not attempt.start.capabilities.knows_runs and attempt.runs_steps:
        raise RuntimeError(
            f"{find_user_code()} calls continue_as_new, which needs perdure's server"
        )
    raise ContinueAsNew(content and attempt.payloads.encode(content), declared_by(handler))


def check_is_running(handler: object, key: str | None) -> None:
    """Checks that a ``continue_as_new`` call targets the running handler.

    Raises ``TypeError`` if ``handler`` or ``key`` doesn't match the current invocation. A ``key``
    of None isn't checked.
    """
    attempt = current()
    if handler is not attempt.handler or (key is not None and key != attempt.start.key):
        raise TypeError(
            f"{find_user_code()} calls continue_as_new on {handler!r}, but an invocation can only "
            "continue with its own handler and key. Use `send` to start another one"
        )
