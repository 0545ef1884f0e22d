"""Decides which errors of a tool's steps go to the agent framework instead of being retried.

A tool that rejects its arguments will reject them again, and only the model can correct them. An
outage is different: a model that hears of one may repeat a payment under a new idempotency key.

    with using_policy(ToolPolicy(is_handled=False, advice="raise ModelRetry")):
        result = await call_tool()
"""

import re

from perdure.ai.refusals import causes_of, has_class, is_outage
from perdure.sdk.retries import TRIES_OF_MISTAKES
from perdure.sdk.steps.caller_policy import CallerPolicy

# These usually mean that a service has sent an error page or half a response.
_DECODING = re.compile("Decod(e|ing)Error$")


class ToolPolicy(CallerPolicy):
    """The policy for the steps of a tool.

    Args:
        is_handled: Whether the framework is known to pass this tool's errors to the model.
        advice: How to make it do so. This completes "To hand this error to the model, ...".
    """

    def __init__(self, *, is_handled: bool, advice: str = "") -> None:
        self._is_handled = is_handled
        self._advice = advice

    def takes_over(self, error: BaseException, attempt: int, *, has_own_retry: bool) -> bool:
        is_limited = self._is_handled and not has_own_retry
        return is_limited and attempt >= TRIES_OF_MISTAKES and is_rejection(error)

    def advise(self, error: BaseException, *, has_own_retry: bool) -> str:
        if not is_rejection(error):
            return ""
        remedies = [] if self._is_handled else [self._advice]
        if has_own_retry:
            remedies.append("set `tries` in the tool's Retry")
        return f"To hand this error to the model, {', and '.join(remedies)}"


def is_rejection(error: BaseException) -> bool:
    """Returns whether an error suggests that a tool was called with the wrong arguments."""
    return (
        isinstance(error, LookupError | TypeError | ValueError)
        and not isinstance(error, OSError)  # a certificate error is also a ValueError
        and not is_outage(error)
        and not any(map(_is_decoding_error, causes_of(error)))
    )


def _is_decoding_error(error: BaseException) -> bool:
    if type(error).__module__.startswith("pydantic_core"):
        return "type=json_invalid" in str(error)
    return has_class(error, _DECODING) or type(error).__module__ == "binascii"
