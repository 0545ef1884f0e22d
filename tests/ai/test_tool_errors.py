"""Errors that a tool's steps hand over to the framework."""

import asyncio
import json
import ssl

import httpx
import pytest
import requests
from pydantic import TypeAdapter

from perdure import Retry, Saga, Service, StepFailed, TerminalError, current_step, step
from perdure.ai.tool_errors import ToolPolicy
from perdure.sdk.steps.caller_policy import CallerPolicy, using_policy

HANDLED = ToolPolicy(is_handled=True)


class UnknownOrder(LookupError):
    def __init__(self, *, order):
        super().__init__(f"no order {order}")
        self.order = order


class Everything(CallerPolicy):
    def takes_over(self, error, attempt, *, has_own_retry):
        return True


def throw(error, cause=None):
    raise error from cause


def call_tool(durable, fail, policy=HANDLED, catch=StepFailed, **options):
    """Calls a tool that recovers at its fifth attempt. Returns the attempts and the errors seen."""
    desk, attempts, errors = Service("Desk", elsewhere=True), [], []

    @step(**options)
    async def find() -> None:
        attempts.append(current_step().attempt)
        if len(attempts) < 5:
            fail()

    @desk.handler
    async def ask() -> None:
        try:
            with using_policy(policy):
                await find()
        except catch as error:
            errors.append(error)
        await asyncio.sleep(3600)

    assert durable.run(ask).result is None
    return len(attempts), errors


@pytest.mark.parametrize(
    ("fail", "kind"),
    [
        (lambda: {}["71"], KeyError),
        (lambda: len(5), TypeError),
        (lambda: TypeAdapter(int).validate_python("x"), ValueError),
    ],
)
def test_rejection_is_handed_over_after_three_attempts(durable, fail, kind):
    with pytest.raises(kind) as original:
        fail()
    attempts, errors = call_tool(durable, fail, catch=kind)
    assert attempts == 3
    assert {(type(e).__name__, str(e)) for e in errors} == {
        (original.typename, str(original.value))
    }


def test_attributes_are_restored(durable):
    _, errors = call_tool(durable, lambda: throw(UnknownOrder(order=71)))
    assert {(e.order, e.caused_by(UnknownOrder)) for e in errors} == {(71, True)}


@pytest.mark.parametrize(
    ("content", "kept"), [(b"\xff" * 9000, 2000), ([b"busy"], 0)], ids=["long", "unread"]
)
def test_httpx_response_is_restored(durable, content, kept):
    request = httpx.Request("GET", "http://shop/", headers={"authorization": "secret"})
    headers = {"Retry-After": "3", "Set-Cookie": "session=secret"}
    response = httpx.Response(503, headers=headers, content=content, request=request)
    error = call_tool(durable, response.raise_for_status, Everything())[1][-1]
    assert (error.response.status_code, error.response.headers["retry-after"]) == (503, "3")
    assert (error.request.url, error.response.content) == (request.url, b"\xff" * kept)
    assert "secret" not in str({**error.request.headers, **error.response.headers})


def test_requests_response_is_restored(durable):
    response = requests.Response()
    response.status_code = 503
    _, errors = call_tool(durable, response.raise_for_status, Everything(), requests.HTTPError)
    assert {each.response.status_code for each in errors} == {503}


@pytest.mark.parametrize("kind", [ConnectionError, Exception, AttributeError])
def test_other_builtin_classes_are_rebuilt(durable, kind):
    _, errors = call_tool(durable, lambda: throw(kind("down")), Everything(), kind)
    assert {repr(each) for each in errors} == {repr(kind("down"))}


def test_uncaught_error_fails_the_invocation(durable):
    with pytest.raises(TerminalError, match="find failed 3 times: KeyError"):
        call_tool(durable, lambda: {}["71"], catch=())


@pytest.mark.parametrize(
    "fail",
    [
        lambda: json.loads("<html>"),
        lambda: b"\xff".decode(),
        lambda: TypeAdapter(int).validate_json("<html>"),
        lambda: throw(ssl.SSLCertVerificationError()),
        lambda: throw(ValueError("no price"), ConnectionResetError()),
        lambda: throw(RuntimeError("down")),
    ],
)
def test_outages_are_retried(durable, fail, caplog):
    assert call_tool(durable, fail) == (5, [])
    assert "to the model" not in caplog.text


def test_explicit_retry_wins(durable, caplog):
    assert call_tool(durable, lambda: {}["71"], retry=Retry()) == (5, [])
    assert "to the model, set `tries`" in caplog.text


def test_unhandled_rejection_is_retried_with_advice(durable, caplog):
    policy = ToolPolicy(is_handled=False, advice="raise ModelRetry")
    assert call_tool(durable, lambda: {}["71"], policy) == (5, [])
    assert "KeyError: '71'. To hand this error to the model, raise ModelRetry" in caplog.text


def test_saga_in_a_tool_keeps_retrying_its_compensation(durable):
    desk = Service("Desk", elsewhere=True)

    @step
    async def book() -> None:
        raise KeyError("trip")

    @step
    async def refund() -> None:
        if current_step().attempt < 5:
            raise KeyError("payment")

    @desk.handler
    async def ask() -> None:
        with using_policy(HANDLED):
            async with Saga() as saga:
                saga.undo(refund)
                await book()

    run = durable.run(ask)
    assert (run.tries("book"), run.tries("refund")) == (3, 5)
    with pytest.raises(TerminalError, match="trip"):
        _ = run.result
