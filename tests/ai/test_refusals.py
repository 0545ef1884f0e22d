"""Errors of providers that end a request, and those after which it is tried again."""

from typing import Any

import httpx2
import pytest
from botocore.exceptions import ClientError, EventStreamError
from google.genai import errors as gemini
from langchain_core import exceptions as langchain
from openai import APIConnectionError, APIError, APIStatusError
from openai.types.responses import ResponseError
from pydantic_ai.exceptions import ModelAPIError, ModelHTTPError
from sqlalchemy.exc import IntegrityError

from perdure.ai.refusals import is_final_code, is_refused

REQUEST = httpx2.Request("POST", "http://model.invalid/")


def status_error(status: int, body: Any = None) -> Exception:
    response = httpx2.Response(status, request=REQUEST)
    return APIStatusError("no", response=response, body=body)


@pytest.mark.parametrize("status", [400, 401, 402, 403, 404, 413, 422])
def test_wrong_requests_are_refused(status: int) -> None:
    assert is_refused(status_error(status))
    assert is_refused(ModelHTTPError(status, "m"))


@pytest.mark.parametrize("status", [408, 409, 429, 500, 502, 503, 529])
def test_other_statuses_may_heal(status: int) -> None:
    assert not is_refused(status_error(status))
    assert not is_refused(ModelHTTPError(status, "m"))


FINAL = [
    "invalid_request_error",
    "invalid_prompt",
    "context_length_exceeded",
    "content_policy_violation",
    "content_filter",
    "bio_policy",
    "insufficient_quota",
    "billing_hard_limit_reached",
    "invalid_api_key",
    "authentication_error",
    "model_not_found",
    "request_too_large",
]
MAY_HEAL = [
    "rate_limit_exceeded",
    "rate_limit_error",
    "server_error",
    "server_is_overloaded",
    "overloaded_error",
    "api_error",
    "vector_store_timeout",
    "service_unavailable",
    "INTERNAL",
]


@pytest.mark.parametrize("code", FINAL + MAY_HEAL)
def test_errors_without_status_have_a_code(code: str) -> None:
    is_final = code in FINAL
    assert is_final_code(code) == is_final
    assert is_refused(APIError("no", REQUEST, body={"code": code})) == is_final
    assert is_refused(APIError("no", REQUEST, body={"code": None, "type": code})) == is_final
    # The stream of a response that had begun with the status 200.
    assert is_refused(status_error(200, {"type": "error", "error": {"type": code}})) == is_final
    assert is_refused(ModelAPIError("m", "no", provider_error_code=code)) == is_final


def test_missing_credit_is_no_rate_limit() -> None:
    assert is_refused(status_error(429, {"code": "insufficient_quota"}))
    assert not is_refused(status_error(429, {"code": "rate_limit_exceeded"}))


def test_errors_that_say_nothing_may_heal() -> None:
    assert not is_refused(APIConnectionError(request=REQUEST))
    assert not is_refused(ConnectionResetError())
    assert not is_refused(IntegrityError("insert", (), ValueError()))  # it has an unrelated code


def test_status_of_a_response_or_in_the_code() -> None:
    assert is_refused(httpx2.HTTPStatusError("no", request=REQUEST, response=httpx2.Response(400)))
    assert is_refused(gemini.ClientError(403, {}))
    assert not is_refused(APIError("no", REQUEST, body={"code": "502"}))


def wrapped(cause: Exception) -> Exception:
    error = RuntimeError("the call failed")
    error.__cause__ = cause
    return error


@pytest.mark.parametrize(
    "kind", [each for each in vars(langchain).values() if hasattr(each, "is_retryable")]
)
def test_langchain_says_what_is_retryable(kind: Any) -> None:
    assert is_refused(kind("no")) is not kind.is_retryable


def test_missing_credit_is_final_although_langchain_calls_it_a_rate_limit() -> None:
    class RateLimit(APIStatusError, langchain.ModelRateLimitError):
        pass

    response = httpx2.Response(429, request=REQUEST)
    assert is_refused(RateLimit("no", response=response, body={"code": "insufficient_quota"}))
    assert not is_refused(RateLimit("no", response=response, body={"code": "rate_limit_exceeded"}))


@pytest.mark.parametrize(
    ("code", "status", "is_final"),
    [
        ("ValidationException", 400, True),
        ("AccessDeniedException", 403, True),
        ("UnrecognizedClientException", 403, True),
        ("ResourceNotFoundException", 404, True),
        ("ThrottlingException", 400, False),
        ("ThrottlingException", 429, False),
        ("TooManyRequestsException", 429, False),
        ("ServiceQuotaExceededException", 400, False),
        ("ModelTimeoutException", 408, False),
        ("ModelErrorException", 424, False),
        ("ModelStreamErrorException", 424, False),
        ("ModelNotReadyException", 429, False),
        ("InternalServerException", 500, False),
        ("ServiceUnavailableException", 503, False),
    ],
)
def test_bedrock_errors(code: str, status: int, is_final: bool) -> None:
    response: Any = {"Error": {"Code": code}, "ResponseMetadata": {"HTTPStatusCode": status}}
    assert is_refused(ClientError(response, "Converse")) == is_final
    assert is_refused(wrapped(ClientError(response, "Converse"))) == is_final
    event = code[0].lower() + code[1:]
    assert is_refused(EventStreamError({"Error": {"Code": event}}, "ConverseStream")) == is_final
    assert is_refused(ValueError(f"Received AWS exception {event}:\n\n{{}}")) == is_final


@pytest.mark.parametrize(("status", "is_final"), [(400, True), (503, False)])
def test_status_of_the_model_behind_bedrock_decides(status: int, is_final: bool) -> None:
    response: Any = {"Error": {"Code": "ModelErrorException"}, "originalStatusCode": status}
    assert is_refused(ClientError(response, "Converse")) == is_final


@pytest.mark.parametrize(("status", "is_final"), [(400, True), (413, True), (429, False)])
def test_wrapped_gemini_errors(status: int, is_final: bool) -> None:
    error = gemini.ClientError(status, {"error": {"message": "quota"}})
    assert is_refused(wrapped(wrapped(error))) == is_final


def test_outermost_reason_decides() -> None:
    error = langchain.ModelConnectionError("no")
    error.__cause__ = status_error(400)
    assert not is_refused(error)


def test_error_that_was_being_handled_is_ignored() -> None:
    error = ConnectionResetError()
    error.__context__, error.__cause__ = status_error(400), None
    assert not is_refused(error)
    error.__cause__ = error
    assert not is_refused(error)


def test_group_is_refused_only_if_all_its_errors_are() -> None:
    assert is_refused(ExceptionGroup("all failed", [status_error(400), status_error(401)]))
    assert not is_refused(ExceptionGroup("all failed", [status_error(400), status_error(503)]))


@pytest.mark.parametrize(
    ("content", "is_final"),
    [
        ({"code": 402, "message": "no credit"}, True),
        ({"code": 502, "message": "down"}, False),
        (ResponseError(code="invalid_prompt", message="no"), True),
        (ResponseError(code="rate_limit_exceeded", message="no"), False),
        (str(ResponseError(code="invalid_prompt", message="no")), True),
        ("context_length_exceeded: too long", True),
        ("rate_limit_exceeded: slow down", False),
        ("tool_calls: expected a list", False),
        ("No generations found in stream.", False),
    ],
)
def test_errors_that_langchain_passes_on_as_value_errors(content: Any, is_final: bool) -> None:
    assert is_refused(ValueError(content)) == is_final
