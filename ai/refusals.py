"""Classifies errors from model providers as retryable or non-retryable.

Retrying doesn't help if a request is invalid, is too long or violates a policy, or if the account
has no valid key or no credit. Each attempt may still be billed. Client libraries report these cases
with an HTTP status, an error code or a flag. Errors are recognized by their attributes, so this
module doesn't import those libraries.

Each ``_by_*`` classifier returns True for a non-retryable error, False for a retryable one, and
None if it can't tell.
"""

import re
from collections.abc import Iterator, Mapping
from traceback import walk_tb
from typing import Any

# Retryable statuses below 500. Groq uses 498 for lack of capacity, and Google 499 for CANCELLED.
_RETRYABLE = (408, 409, 425, 429, 498, 499)
# Substrings of retryable error codes. Any other code is taken to mean that the request is invalid.
_MAY_HEAL = re.compile(
    "rate_?limit|too_many|server_?error|api_error|internal|overload|capacity|busy|unavailable|"
    "time_?out|timed_out|deadline|slow_down|try_again|temporar|connection|processing|throttl|"
    r"resource_exhausted|^\d+$"
)
# AWS reports these temporary conditions with 400 or 424.
_AWS_MAY_HEAL = re.compile(
    "throttl|throughput|servicequota|modelnotready|modelerror|modelstreamerror", re.IGNORECASE
)
_WITHOUT_CREDIT = re.compile("quota|billing|credit|spend|usage_limit")
_ERROR_STATUS = re.compile(r"[45]\d\d$")
_FIELDS = ("code", "provider_error_code", "type", "error_type", "provider_error_type")
# LangChain turns errors that arrive within a response into a ValueError with one of these messages.
_CODE_IN_MESSAGE = re.compile(
    r"Received AWS exception (\w+):|ResponseError\(code='(\w+)'|([a-z]+(?:_[a-z]+)+): "
)
_KNOWN_FINAL = re.compile("invalid_|_policy|content_filter|context_length|insufficient_quota")
_CAUSES_MAX = 8
# The class names of errors that clients raise for a complete response that they can't use.
_BAD_RESPONSE = re.compile(
    "FinishReasonError$|^APIResponseValidationError$|^OutputParserException$"
)
_NO_RESPONSE = re.compile("Connect(ion)?Error$|Timeout|^TransportError$")
_RESPONSE_MODULES = ("openai.types", "anthropic.types", "google.genai.types", "litellm.types")


def is_refused(error: BaseException) -> bool:
    """Returns whether a failed model request is non-retryable.

    Frameworks wrap client errors, so the first recognized exception in the cause chain decides. If
    none is recognized, the request is retryable. An exception group, which has one error per
    fallback model, is non-retryable only if all its errors are.
    """
    for each in causes_of(error):
        if isinstance(each, BaseExceptionGroup):
            return all(map(is_refused, each.exceptions))
        if (is_final := _classify(each)) is not None:
            return is_final
    return is_bad_response(error)


def is_outage(error: BaseException) -> bool:
    """Returns whether an error is known to be transient, like a rate limit or a lost connection."""
    for each in causes_of(error):
        if isinstance(each, BaseExceptionGroup):
            return any(map(is_outage, each.exceptions))
        if (is_final := _classify(each)) is not None:
            return not is_final
        if has_class(each, _NO_RESPONSE):
            return True
    return False


def is_bad_response(error: BaseException) -> bool:
    """Returns whether an error concerns a response that the provider has delivered and billed.

    For example, structured output may be truncated or fail validation. Parsers raise all kinds of
    built-in exceptions, so those count if the failing code was holding a response.
    """
    return not is_outage(error) and any(
        has_class(each, _BAD_RESPONSE)
        or (
            isinstance(each, AttributeError | LookupError | TypeError | ValueError)
            and not _is_garbled(each)
            and _had_response(each)
        )
        for each in causes_of(error)
    )


def has_class(error: BaseException, names: re.Pattern[str]) -> bool:
    """Returns whether the name of an exception's class, or of a base class, matches a pattern."""
    return any(names.search(kind.__name__) for kind in type(error).__mro__)


def has_final_status(error: BaseException) -> bool:
    """Returns whether an exception carries a non-retryable HTTP status or provider error code.

    Unlike ``is_refused``, this doesn't follow the ``__cause__`` chain.
    """
    return bool(_by_status(error))


def is_final_code(code: str) -> bool:
    """Returns whether an error code, such as ``invalid_prompt`` or ``400``, is non-retryable.

    A textual code is assumed to be non-retryable unless it suggests a transient problem, such as a
    rate limit or a timeout.
    """
    if _ERROR_STATUS.match(code):
        return _is_final_status(int(code))
    words = re.sub(r"[- ]|(?<=[a-z])(?=[A-Z])", "_", code).lower()
    return not _MAY_HEAL.search(words)


def causes_of(error: BaseException) -> Iterator[BaseException]:
    """Yields ``error`` and then its ``__cause__`` chain, up to ``_CAUSES_MAX`` in total."""
    for _ in range(_CAUSES_MAX):
        yield error
        if error.__cause__ is None:
            return
        error = error.__cause__


def _is_garbled(error: BaseException) -> bool:
    """Returns whether a client failed to decode an event, as it does if a stream is cut off."""
    modules = (frame.f_globals.get("__name__", "") for frame, _ in walk_tb(error.__traceback__))
    return any(each.endswith("._streaming") for each in modules)


def _had_response(error: BaseException) -> bool:
    return any(
        str(type(value).__module__).startswith(_RESPONSE_MODULES)
        and any(getattr(value, name, None) for name in ("usage", "usage_metadata", "choices"))
        for frame, _ in walk_tb(error.__traceback__)
        for value in frame.f_locals.values()
    )


def _classify(error: BaseException) -> bool | None:
    verdicts = (each(error) for each in (_by_flag, _by_aws_response, _by_status, _by_message))
    return next((each for each in verdicts if each is not None), None)


def _by_flag(error: BaseException) -> bool | None:
    """Returns whether a LangChain ``ModelError`` is non-retryable, or None for other errors.

    The ``is_retryable`` flag decides, except that running out of credit is never retryable.
    """
    is_retryable = getattr(error, "is_retryable", None)
    if not isinstance(is_retryable, bool):
        return None
    # LangChain treats exhausted credit as a rate limit, and therefore as retryable.
    return not is_retryable or _lacks_credit(_find_code(error))


def _by_aws_response(error: BaseException) -> bool | None:
    """Returns True if a botocore ``ClientError`` is permanent, and False if it is retryable.

    Returns None if the error isn't recognized. The HTTP status normally decides. The AWS error code
    is the fallback, because an error partway through a streamed response has no error status.
    """
    response = getattr(error, "response", None)
    if not isinstance(response, Mapping) or not isinstance(response.get("Error"), Mapping):
        return None
    code = str(response["Error"].get("Code") or "")
    # Bedrock and SageMaker report a model's errors as 424, so prefer the model's original status.
    status = _find_status(response.get("originalStatusCode"), response.get("OriginalStatusCode"))
    if status is None and not _AWS_MAY_HEAL.search(code):
        status = _find_status((response.get("ResponseMetadata") or {}).get("HTTPStatusCode"))
    if status is not None:
        return _is_final_status(status)
    return _is_final_aws_code(code) if code else None


def _by_status(error: BaseException) -> bool | None:
    code, response = _find_code(error), getattr(error, "response", None)
    status = _find_status(
        getattr(error, "status_code", None), getattr(response, "status_code", None), code
    )
    if status is not None:
        return _is_final_status(status) or (status == 429 and _lacks_credit(code))
    return is_final_code(code) if isinstance(code, str) else None


def _by_message(error: BaseException) -> bool | None:
    """Looks for a provider's error code in a plain ``ValueError``, as raised by LangChain.

    Returns True if the error is permanent, False if it is retryable, and None if it isn't
    recognized.
    """
    if type(error) is not ValueError or len(error.args) != 1:
        return None
    (content,) = error.args
    if not isinstance(content, str):
        code = _first_code([getattr(content, "code", None), *_codes_in(content)])
        return None if code is None else is_final_code(str(code))
    if (found := _CODE_IN_MESSAGE.match(content)) is None:
        return None
    aws_code, code, prefix = found.groups()
    if prefix:  # any message may start with an identifier, so only known codes count
        return True if _KNOWN_FINAL.search(prefix) else None
    return _is_final_aws_code(aws_code) if aws_code else is_final_code(code)


def _is_final_status(status: int) -> bool:
    return status < 500 and status not in _RETRYABLE


def _is_final_aws_code(code: str) -> bool:
    return not _AWS_MAY_HEAL.search(code) and is_final_code(code)


def _lacks_credit(code: Any) -> bool:
    return isinstance(code, str) and bool(_WITHOUT_CREDIT.search(code)) and is_final_code(code)


def _find_status(*candidates: Any) -> int | None:
    """Returns the first candidate that is a 4xx or 5xx status, or None.

    Other statuses are ignored, because an error partway through a streamed response has status 200.
    """
    return next((int(each) for each in map(str, candidates) if _ERROR_STATUS.match(each)), None)


def _find_code(error: BaseException) -> Any:
    """Extracts the provider's error code from an exception's attributes or response body."""
    if isinstance(number := getattr(error, "code", None), int):
        return number
    body = getattr(error, "body", getattr(error, "payload", None))
    if body is None and not hasattr(error, "provider_error_code"):
        return None
    return _first_code([*(getattr(error, name, None) for name in _FIELDS), *_codes_in(body)])


def _codes_in(body: Any) -> Iterator[Any]:
    while isinstance(body, dict):
        yield from (body.get("code"), body.get("type"))
        body = body.get("error")


def _first_code(candidates: list[Any]) -> str | int | None:
    codes = (each for each in candidates if each and isinstance(each, str | int))
    return next((each for each in codes if each != "error"), None)
