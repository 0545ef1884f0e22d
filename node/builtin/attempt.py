"""An adapter that makes a built-in handler look like an HTTP request stream.

The invoker sends the same frames as it would to any service: Start, followed by the journal. The
response is either Output and End, or Error. Built-in handlers therefore need no separate code path
for retries, pausing or cancellation.
"""

import asyncio

from perdure.core.limits import FRAME_BYTES_MAX
from perdure.core.structured_logging import logger
from perdure.engine.invocations.notifications import CANCEL_SIGNAL
from perdure.node.builtin.call import (
    Call,
    Function,
    PauseInvocation,
    Reply,
    RetryLater,
    Send,
    TerminalError,
)
from perdure.proto import service_pb2 as pb
from perdure.proto.frames import Frame, FrameReader, MessageType, encode_frame
from perdure.web.codec_interface import Headers
from perdure.web.request_stream import StreamListener

log = logger("builtin")

_END = encode_frame(MessageType.END, b"")
_CANCELED = TerminalError(409, "canceled")


class BuiltinStream:
    """Runs one attempt of a built-in handler.

    The handler starts once the whole journal has arrived. ``listener`` receives the response from a
    separate task, never during a call to ``write``.
    """

    http_version = ""

    def __init__(self, function: Function, headers: Headers, listener: StreamListener) -> None:
        self._function = function
        self._listener = listener
        self._content_type = [field for field in headers if field[0] == b"content-type"]
        self._reader = FrameReader(FRAME_BYTES_MAX)
        self._start: pb.StartMessage | None = None
        self._input = pb.InputCommandMessage()
        self._entries = 0
        self._is_cancelled = self._has_output = self._is_closed = False
        self._task: asyncio.Task[None] | None = None

    def write(self, data: bytes) -> None:
        """Receives the invoker's frames, and starts the handler once the journal is complete."""
        for frame in self._reader.feed(data):
            self._on_frame(frame)

    def end(self) -> None:
        """Ignores the end of the request, letting the handler continue."""

    def reset(self) -> None:
        """Cancels the handler without making any further calls to the listener."""
        self._is_closed = True
        if self._task is not None:
            self._task.cancel()

    def is_writable(self) -> bool:
        return True

    def consumed(self, size: int) -> None:
        """Ignores flow control, because the response is small."""

    def _on_frame(self, frame: Frame) -> None:
        start = self._start
        if start is None:
            start = self._start = pb.StartMessage.FromString(frame.payload)
        else:
            self._entries += 1
            if frame.type == MessageType.INPUT_COMMAND:
                self._input = pb.InputCommandMessage.FromString(frame.payload)
            elif frame.type == MessageType.OUTPUT_COMMAND:
                self._has_output = True
            elif frame.type == MessageType.SIGNAL_NOTIFICATION:
                signal = pb.NotificationMessage.FromString(frame.payload)
                self._is_cancelled |= signal.signal_idx == CANCEL_SIGNAL
        if self._entries < start.known_entries or self._is_closed:
            return
        if self._task is None:
            self._task = asyncio.create_task(self._run(start), name=start.debug_id)
        elif self._is_cancelled:
            self._task.cancel()

    async def _run(self, start: pb.StartMessage) -> None:
        try:
            # If an earlier attempt already recorded the output, only End is missing.
            response = _END if self._has_output else await self._call(start)
        except asyncio.CancelledError:
            if self._is_closed or not self._is_cancelled:
                raise
            response = _failure(_CANCELED)
        self._listener.on_response(200, self._content_type)
        if not self._is_closed:  # each callback may reset the stream
            self._listener.on_body(response)
        if not self._is_closed:
            self._is_closed = True
            self._listener.on_end()

    async def _call(self, start: pb.StartMessage) -> bytes:
        if self._is_cancelled:
            return _failure(_CANCELED)
        call = Call(
            id=start.debug_id,
            key=start.key,
            input=self._input.value.content,
            headers=tuple((header.key, header.value) for header in self._input.headers),
            failures=start.retry_count_since_last_stored_entry,
            waited_ms=start.duration_since_last_stored_entry,
            state={entry.key.decode(): entry.value for entry in start.state_map},
        )
        try:
            result = await self._function(call)
        except TerminalError as error:
            return _failure(error)
        except PauseInvocation as error:
            return _error(str(error), pb.PAUSE)
        except RetryLater as error:
            return _error(str(error), pb.RETRY, error.delay_ms)
        except Exception as error:  # bulkhead: a failed attempt is retried, as with any service
            log.debug("builtin.attempt.failed", id=call.id, reason=repr(error))
            return _error(str(error) or repr(error), pb.RETRY)
        changes = b""
        if isinstance(result, Reply):
            changes = b"".join(_change_state(key, value) for key, value in result.state.items())
            changes += b"".join(_send(number, each) for number, each in enumerate(result.sends, 1))
            result = result.result
        output = pb.OutputCommandMessage(value=pb.Value(content=result))
        return changes + encode_frame(MessageType.OUTPUT_COMMAND, output.SerializeToString()) + _END


def _change_state(key: str, value: bytes | None) -> bytes:
    if value is None:
        clear = pb.ClearStateCommandMessage(key=key.encode())
        return encode_frame(MessageType.CLEAR_STATE_COMMAND, clear.SerializeToString())
    change = pb.SetStateCommandMessage(key=key.encode(), value=pb.Value(content=value))
    return encode_frame(MessageType.SET_STATE_COMMAND, change.SerializeToString())


def _send(number: int, send: Send) -> bytes:
    call = pb.OneWayCallCommandMessage(
        service_name=send.service,
        handler_name=send.handler,
        key=send.key,
        parameter=send.input,
        headers=[pb.Header(key=name, value=value) for name, value in send.headers],
        invocation_id_notification_idx=number,
    )
    return encode_frame(MessageType.ONE_WAY_CALL_COMMAND, call.SerializeToString())


def _failure(error: TerminalError) -> bytes:
    failure = pb.Failure(code=error.code, message=str(error))
    output = pb.OutputCommandMessage(failure=failure).SerializeToString()
    return encode_frame(MessageType.OUTPUT_COMMAND, output) + _END


def _error(message: str, behavior: pb.ErrorBehavior, delay_ms: int | None = None) -> bytes:
    error = pb.ErrorMessage(code=500, message=message, behavior=behavior, next_retry_delay=delay_ms)
    return encode_frame(MessageType.ERROR, error.SerializeToString())
