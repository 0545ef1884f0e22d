"""Streams to AWS Lambda functions: events for the listener, and calls that are not made."""

import asyncio
from collections.abc import Callable
from typing import TypeVar

import pytest

from perdure.core.limits import FUNCTION_BODY_BYTES_MAX, MIB
from perdure.node.invoker.aws.aws_lambda import Invoked
from perdure.node.invoker.aws.lambda_caller import FunctionCaller, FunctionStream
from perdure.node.registry.model import Function
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import StreamFailure

T = TypeVar("T")
FUNCTION = Function("arn:aws:lambda:eu-central-1:123456789012:function:f:1")
PAYLOAD = b'{"statusCode": 200, "headers": {"a": "b"}, "body": "text"}'


class ManualExecutor:
    """Runs its jobs when ``run`` is called."""

    def __init__(self) -> None:
        self._jobs: list[Callable[[], None]] = []
        self.has_jobs = asyncio.Event()
        self.is_closed = False

    def submit(
        self,
        job: Callable[[], T],
        done: Callable[[T], None],
        failed: Callable[[BaseException], None],
    ) -> None:
        def run() -> None:
            try:
                result = job()
            except ZeroDivisionError as failure:
                failed(failure)
            else:
                done(result)

        self._jobs.append(run)
        self.has_jobs.set()

    def close(self) -> None:
        self.is_closed = True

    def run(self) -> None:
        jobs, self._jobs = self._jobs, []
        for job in jobs:
            job()


class FakeFunctions:
    """Responds to calls with the given function."""

    def __init__(self, response: Callable[[], Invoked]) -> None:
        self.response = response
        self.payloads: list[bytes] = []
        self.is_closed = False

    def invoke(self, function: Function, payload: bytes) -> Invoked:
        self.payloads.append(payload)
        return self.response()

    def close(self) -> None:
        self.is_closed = True


class Listener:
    """Records its events; resets the stream at the event ``resets_at``."""

    def __init__(self, resets_at: str = "") -> None:
        self.events: list[object] = []
        self.stream: FunctionStream
        self._resets_at = resets_at

    def on_response(self, status: int, headers: Headers) -> None:
        self._add("response", status)

    def on_body(self, data: bytes) -> None:
        self._add("body", data)

    def on_end(self) -> None:
        self._add("end")

    def on_failed(self, failure: StreamFailure) -> None:
        self._add("failed", failure.kind)

    def on_writable(self) -> None:
        self._add("writable")

    def _add(self, what: str, *facts: object) -> None:
        self.events.append((what, *facts) if facts else what)
        if what == self._resets_at:
            self.stream.reset()


class CallerHarness:
    """A caller with fake functions and threads."""

    def __init__(
        self,
        response: Callable[[], Invoked] = lambda: PAYLOAD,
        resets_at: str = "",
        may_call: Callable[[], bool] = lambda: True,
    ) -> None:
        self.threads = ManualExecutor()
        self.functions = FakeFunctions(response)
        self.caller = FunctionCaller(self.functions, self.threads, 1, MIB)
        self.listener = Listener(resets_at)
        self.stream = self.caller.open(
            FUNCTION, "POST", "/invoke/S/h", [(b"a", b"b")], self.listener, may_call
        )
        self.listener.stream = self.stream


def test_function_is_called_once_the_body_has_ended() -> None:
    harness = CallerHarness()
    harness.stream.write(b"ab")
    harness.stream.write(b"c")
    harness.threads.run()
    assert harness.functions.payloads == []
    harness.stream.end()
    harness.stream.end()
    harness.stream.write(b"late")
    harness.threads.run()
    (payload,) = harness.functions.payloads
    assert b'"body":"YWJj"' in payload
    assert harness.listener.events == [("response", 200), ("body", b"text"), "end"]
    assert harness.stream.is_closed


def test_bodies_that_wait_for_a_thread_are_counted() -> None:
    harness = CallerHarness()
    waiting = harness.caller.open(FUNCTION, "POST", "/invoke/S/h", [], harness.listener)
    for stream in (harness.stream, waiting):
        stream.write(bytes(MIB))
        stream.end()
    assert harness.caller.unsent_bytes() == MIB
    harness.threads.run()
    assert harness.caller.unsent_bytes() == 0
    harness.threads.run()
    assert len(harness.functions.payloads) == 2


def test_stream_reset_before_its_call_calls_nothing() -> None:
    harness = CallerHarness()
    waiting = harness.caller.open(FUNCTION, "POST", "/invoke/S/h", [], Listener())
    harness.stream.end()
    waiting.end()
    waiting.reset()
    harness.threads.run()
    harness.threads.run()
    assert len(harness.functions.payloads) == 1


def test_call_waits_until_it_is_allowed() -> None:
    """Another node may have taken over while the call waited for a thread."""

    async def work() -> None:
        answers = [False, False, True]
        harness = CallerHarness(may_call=lambda: answers.pop(0))
        harness.stream.write(b"abc")
        harness.stream.end()
        assert harness.caller.unsent_bytes() == 3 and len(answers) == 2
        async with asyncio.timeout(10):
            await harness.threads.has_jobs.wait()
        harness.threads.run()
        assert answers == []
        assert harness.listener.events == [("response", 200), ("body", b"text"), "end"]

    asyncio.run(work())


@pytest.mark.parametrize(
    ("resets_at", "events"),
    [("response", [("response", 200)]), ("body", [("response", 200), ("body", b"text")])],
)
def test_reset_listener_gets_no_more_events(resets_at: str, events: list[object]) -> None:
    harness = CallerHarness(resets_at=resets_at)
    harness.stream.end()
    harness.threads.run()
    assert harness.listener.events == events


def test_oversize_body_is_not_sent() -> None:
    harness = CallerHarness()
    for _ in range(FUNCTION_BODY_BYTES_MAX // MIB):
        harness.stream.write(bytes(MIB))
    harness.stream.write(b"!")
    harness.stream.end()
    harness.threads.run()
    assert harness.functions.payloads == []
    assert harness.listener.events == [("response", 413), "end"]


def test_error_in_the_library_fails_the_call_only() -> None:
    harness = CallerHarness(lambda: bytes(1 // 0))
    harness.stream.end()
    harness.threads.run()
    assert harness.listener.events == [("failed", "broken")]


def test_close_closes_threads_and_functions() -> None:
    harness = CallerHarness()
    harness.caller.close()
    assert harness.threads.is_closed and harness.functions.is_closed
