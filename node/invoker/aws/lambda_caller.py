"""An adapter that presents AWS Lambda calls as HTTP request streams.

Lambda doesn't stream, so the whole request body is buffered. The call then queues for a thread,
which blocks until the function returns. This node may lose leadership while a call is queued, so
leadership is rechecked just before the call is sent.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Protocol, TypeVar

import msgspec

from perdure.core.executor import Executor
from perdure.core.limits import FUNCTION_BODY_BYTES_MAX, RESUME_RETRY_MS
from perdure.core.structured_logging import logger
from perdure.node.invoker.aws.aws_lambda import Invoked, LambdaRejected, NoResponse
from perdure.node.invoker.aws.lambda_payload import (
    BadPayload,
    FunctionResponse,
    decode_response,
    encode_request,
)
from perdure.node.registry.model import Function
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import StreamFailure, StreamListener

log = logger("lambda")

T = TypeVar("T")


class Functions(Protocol):
    """A blocking Lambda client. Implemented by ``AwsLambda``."""

    def invoke(self, function: Function, payload: bytes) -> Invoked:
        """Calls a function and waits for its response. This method is thread-safe."""
        ...

    def close(self) -> None: ...


_Outcome = FunctionResponse | StreamFailure | None


class FunctionStream:
    """Makes one Lambda call look like an HTTP request stream, by buffering the request body."""

    http_version = ""

    def __init__(
        self, call: Callable[["FunctionStream", list[bytes]], None], listener: StreamListener
    ) -> None:
        self.listener = listener
        self.is_closed = False
        self._call = call
        self._chunks: list[bytes] = []
        self._size = 0
        self._is_ended = False

    def write(self, data: bytes) -> None:
        """Buffers a chunk of the request body.

        Chunks are discarded once the body exceeds the size limit for Lambda calls.
        """
        if self.is_closed or self._is_ended:
            return
        self._size += len(data)
        if self._size <= FUNCTION_BODY_BYTES_MAX:
            self._chunks.append(data)

    def end(self) -> None:
        """Ends the request body, and queues the Lambda call."""
        if self.is_closed or self._is_ended:
            return
        self._is_ended = True
        chunks, self._chunks = self._chunks, []
        if self._size > FUNCTION_BODY_BYTES_MAX:
            chunks = []
        self._call(self, chunks)

    def reset(self) -> None:
        """Cancels the call. This doesn't stop a function that is already running."""
        self.is_closed = True
        self._chunks.clear()

    def is_writable(self) -> bool:
        return True

    def consumed(self, size: int) -> None:
        pass  # There is no flow control, because the response arrives in one piece.

    @property
    def is_too_large(self) -> bool:
        """True if the request body exceeds the size limit for Lambda calls."""
        return self._size > FUNCTION_BODY_BYTES_MAX

    def deliver(self, outcome: _Outcome) -> None:
        """Reports the call's response or failure to the listener, and closes the stream.

        Does nothing if ``outcome`` is None. Once the stream has been reset, the listener receives
        no further callbacks.
        """
        if self.is_closed or outcome is None:
            return
        if isinstance(outcome, StreamFailure):
            self.is_closed = True
            self.listener.on_failed(outcome)
            return
        self.listener.on_response(outcome.status, outcome.headers)
        if outcome.body and not self.is_closed:
            self.listener.on_body(outcome.body)
        if not self.is_closed:
            self.is_closed = True
            self.listener.on_end()


class _Call(msgspec.Struct, frozen=True):
    """A call that is waiting for a thread."""

    stream: FunctionStream
    size: int
    job: Callable[[], _Outcome]
    failed: Callable[[BaseException], None]
    may_call: Callable[[], bool]


class FunctionCaller:
    """Calls Lambda functions through request streams.

    Args:
        threads: Runs the blocking calls.
        calls_max: The maximum number of concurrent calls.
        compression_threshold: The smallest request body to compress, in bytes. Applies only if the
            function's SDK supports compression.
    """

    def __init__(
        self, functions: Functions, threads: Executor, calls_max: int, compression_threshold: int
    ) -> None:
        self._functions = functions
        self._threads = threads
        self._calls_max = calls_max
        self._compression_threshold = compression_threshold
        self._waiting: deque[_Call] = deque()
        self._running_count = 0
        self._retry_timer: asyncio.TimerHandle | None = None

    def open(
        self,
        function: Function,
        method: str,
        path: str,
        headers: Headers,
        listener: StreamListener,
        may_call: Callable[[], bool] = lambda: True,
    ) -> FunctionStream:
        """Opens a request stream to a Lambda function.

        Ending the request body queues the call. The call is sent once a thread is free and
        ``may_call`` returns True.
        """
        compression_threshold = (
            self._compression_threshold if function.compression is not None else None
        )

        def call(stream: FunctionStream, chunks: list[bytes]) -> None:
            if stream.is_too_large:
                self._threads.submit(_too_large, stream.deliver, stream_failed)
                return

            def job() -> _Outcome:
                try:
                    body = b"".join(chunks)
                    payload = encode_request(method, path, headers, body, compression_threshold)
                    return _outcome_of(self._functions.invoke(function, payload))
                except BadPayload as error:
                    return StreamFailure("broken", f"{function.arn}: {error}")

            size = sum(map(len, chunks))
            self._waiting.append(_Call(stream, size, job, stream_failed, may_call))
            self._start_waiting()

        def stream_failed(failure: BaseException) -> None:
            # An error in the AWS library fails this call, not the node.
            log.error("lambda.call.failed", arn=function.arn, cause=failure)
            stream.deliver(StreamFailure("broken", f"{function.arn}: {failure!r}"))

        stream = FunctionStream(call, listener)
        return stream

    def unsent_bytes(self) -> int:
        """Returns the total size of the request bodies that are waiting for a thread."""
        return sum(call.size for call in self._waiting)

    def close(self) -> None:
        """Drops queued calls and closes the client, without waiting for running functions."""
        self._waiting.clear()
        self._threads.close()
        self._functions.close()

    def _start_waiting(self) -> None:
        """Starts as many queued calls as there are free threads.

        If a call's ``may_call`` callback returns False, the call stays queued for a later check.
        """
        denied: list[_Call] = []
        while self._waiting and self._running_count < self._calls_max:
            call = self._waiting.popleft()
            if call.stream.is_closed:
                continue
            if not call.may_call():
                denied.append(call)
                continue
            self._running_count += 1
            done = partial(self._on_done, call.stream.deliver)
            self._threads.submit(call.job, done, partial(self._on_done, call.failed))
        if denied:
            self._waiting.extendleft(reversed(denied))
            if self._retry_timer is None:
                loop = asyncio.get_running_loop()
                self._retry_timer = loop.call_later(RESUME_RETRY_MS / 1000, self._retry)

    def _retry(self) -> None:
        self._retry_timer = None
        self._start_waiting()

    def _on_done(self, report: Callable[[T], None], outcome: T) -> None:
        self._running_count -= 1
        report(outcome)
        self._start_waiting()


def _outcome_of(invoked: Invoked) -> _Outcome:
    match invoked:
        case LambdaRejected(status=status, retry_after=retry_after):
            headers = [] if retry_after is None else [(b"retry-after", retry_after.encode())]
            return FunctionResponse(status, headers, b"")
        case NoResponse(message=message, is_reached=is_reached):
            return StreamFailure("broken" if is_reached else "connect", message)
        case bytes():
            return decode_response(invoked)


def _too_large() -> FunctionResponse:
    return FunctionResponse(413, [], b"")
