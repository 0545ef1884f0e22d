"""Lets an invocation wait for a deploy, because its caller may have newer code than this worker.

The server decides whether an invocation may wait, and for how long. The wait is a retry delay that
records nothing in the journal, so the new code starts from the beginning.
"""

import asyncio

from perdure.proto.input_declarations import NEEDS_NEW_CODE
from perdure.sdk.api.inputs import UnreadableInput
from perdure.sdk.runtime.handler_attempt import HandlerAttempt


class NeedsNewCode(UnreadableInput):
    """Ends an attempt whose input or function may be known only to the next version."""

    _code = NEEDS_NEW_CODE


def wait_for_new_code(attempt: HandlerAttempt, problem: str, cause: Exception) -> None:
    """Ends the attempt if the invocation may wait for new code, and otherwise returns.

    Raises:
        NeedsNewCode: The invocation will be retried.
        CancelledError: It has been cancelled.
    """
    if not (delay_ms := attempt.start.new_code_delay_ms):
        return
    if attempt.take_cancel():
        attempt.cancel()
        raise asyncio.CancelledError
    message = f"waiting up to an hour for new code, because {problem}"
    raise NeedsNewCode(delay_ms / 1000, message) from cause
