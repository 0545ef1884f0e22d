"""When model requests are retried, and how long they wait."""

from contextlib import suppress

import httpx2
import pytest
from botocore.exceptions import ClientError
from openai import AsyncOpenAI, LengthFinishReasonError, RateLimitError
from pydantic import BaseModel
from tests.integrations.differential.provider import (
    Provider,
    failing,
    script,
    structured,
    truncated,
)

from perdure import Retry, Service
from perdure.ai.model_requests import request_model, retry_after

_NOON_MS = 1_767_355_200_000  # 2 January 2026, 12:00 UTC


@pytest.mark.parametrize(
    ("headers", "seconds"),
    [
        ({"retry-after": "30"}, 30),
        ({"retry-after": "1.5"}, 1.5),
        ({"retry-after-ms": "250", "retry-after": "1"}, 0.25),
        ({"retry-after": "Fri, 02 Jan 2026 12:01:00 GMT"}, 60),
        ({"retry-after": "Fri, 02 Jan 2026 11:59:00 GMT"}, 0),
        ({"retry-after": "-5"}, 0),
        ({"retry-after": "9" * 30}, 86_400),
        ({"retry-after": "inf"}, None),
        ({"retry-after": "soon"}, None),
        ({}, None),
    ],
)
def test_headers_set_the_delay(headers: dict[str, str], seconds: float | None) -> None:
    request = httpx2.Request("POST", "http://model.invalid/")
    response = httpx2.Response(429, headers=headers, request=request)
    error = RateLimitError("busy", response=response, body=None)
    assert retry_after(error, _NOON_MS) == seconds


def test_other_errors_set_no_delay() -> None:
    assert retry_after(RuntimeError("broken"), _NOON_MS) is None


def test_delay_is_read_from_a_wrapped_botocore_error() -> None:
    error = ValueError("the call failed")
    response = {"ResponseMetadata": {"HTTPHeaders": {"retry-after": "7"}}}
    error.__cause__ = ClientError(response, "Converse")
    assert retry_after(error, _NOON_MS) == 7


class Review(BaseModel):
    rating: int


@pytest.mark.parametrize(
    ("turn", "kind"),
    [(truncated(structured(rating=5)), LengthFinishReasonError), (structured(), ValueError)],
)
def test_unusable_response_is_requested_once(durable, turn, kind):
    desk = Service("Desk", elsewhere=True)
    messages = [{"role": "user", "content": script(failing(503, then=turn))}]

    async def ask():
        async with AsyncOpenAI(base_url=provider.url, api_key="test", max_retries=0) as client:
            await client.chat.completions.parse(
                model="m", messages=messages, response_format=Review
            )

    @desk.handler
    async def rate() -> str:
        with suppress(kind):
            await request_model("model", Retry(tries=5), ask)
            return "rated"
        return "handled"

    with Provider() as provider:
        assert durable.run(rate).result == "handled"
    assert len(provider.requests) == 2  # the outage is retried
