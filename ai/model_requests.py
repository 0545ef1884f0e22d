"""Runs model requests as steps, for frameworks that have no durable execution interface."""

import math
from collections.abc import Awaitable, Callable
from datetime import UTC
from email.utils import parsedate_to_datetime
from typing import Any

from perdure.ai.refusals import causes_of, is_bad_response, is_refused
from perdure.core.clock import SystemClock
from perdure.sdk.api.steps import step
from perdure.sdk.errors import RetryLater, StepFailed
from perdure.sdk.retries import Retry
from perdure.sdk.runtime.handler_attempt import is_in_handler
from perdure.sdk.steps.caller_policy import CallerPolicy, using_policy

_LONGEST_WAIT_S = 86_400.0
_clock = SystemClock()


async def request_model(
    name: str,
    retry: Retry,
    request: Callable[[], Awaitable[Any]],
    is_final: Callable[[Exception], bool] = is_refused,
    is_delivered: Callable[[BaseException], bool] = is_bad_response,
) -> Any:
    """Calls a model provider by running ``request`` as a step, and returns the response.

    The response must be JSON-serializable. Retries honour the provider's ``Retry-After`` header,
    and errors for which ``is_final`` returns True aren't retried. Nor are those for which
    ``is_delivered`` does, and they keep their class so that the framework can handle them. Outside
    a handler, ``request`` is simply awaited.
    """
    if not is_in_handler():
        return await request()

    async def attempt() -> Any:
        try:
            return await request()
        except Exception as error:  # bulkhead: the step decides whether to retry
            if is_delivered(error):
                raise
            text = f"{type(error).__name__}: {error}"
            if is_final(error):
                raise StepFailed(text) from error
            delay_s = retry_after(error, _clock.now_ms())
            if delay_s is not None:
                raise RetryLater(delay_s, text) from error
            raise

    with using_policy(RequestPolicy(is_delivered)):
        response = step(attempt, name=name, retry=retry)()
    return await response


class RequestPolicy(CallerPolicy):
    """Hands an error in a delivered response to the framework, so that it is paid for only once."""

    def __init__(self, is_delivered: Callable[[BaseException], bool] = is_bad_response) -> None:
        self._is_delivered = is_delivered

    def takes_over(self, error: BaseException, attempt: int, *, has_own_retry: bool) -> bool:
        return self._is_delivered(error)


def retry_after(error: Exception, now_ms: int) -> float | None:
    """Returns how many seconds the provider asked us to wait before retrying, up to one day.

    The delay comes from the ``retry-after-ms`` or ``Retry-After`` header of the HTTP response
    attached to ``error``. Returns None if neither header has a valid value.
    """
    headers = next(filter(None, map(_headers_of, causes_of(error))), None)
    if headers is None:
        return None
    milliseconds = _number(headers.get("retry-after-ms"))
    if milliseconds is not None:
        return _limited(milliseconds / 1000)
    text = headers.get("retry-after")
    seconds = _number(text)
    if seconds is None and text:
        try:
            moment = parsedate_to_datetime(text)
            seconds = moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() - now_ms / 1000
        except (TypeError, ValueError):
            return None  # neither a number nor a date
    return None if seconds is None else _limited(seconds)


def _headers_of(error: BaseException) -> Any:
    response = getattr(error, "response", None)
    if isinstance(response, dict):  # botocore
        return (response.get("ResponseMetadata") or {}).get("HTTPHeaders")
    return getattr(response, "headers", None)


def _number(text: str | None) -> float | None:
    try:
        found = float(text or "")
    except ValueError:
        return None
    return found if math.isfinite(found) else None


def _limited(seconds: float) -> float:
    return min(max(seconds, 0.0), _LONGEST_WAIT_S)
