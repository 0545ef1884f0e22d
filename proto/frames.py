"""Sans-I/O framing for the service protocol.

A frame consists of an 8-byte big-endian header (u16 type, u16 flags, u32 payload length) and a
payload. The transport may split frames anywhere. The size limit is checked as soon as the header
arrives, before any payload is buffered.
"""

import struct
from enum import IntEnum

import msgspec

HEADER_BYTES = 8

REQUESTED_ACK = 0x8000
_HEADER = struct.Struct(">HHI")


class MessageType(IntEnum):
    """Type codes of the service protocol, versions 5 to 7, and of perdure's extensions."""

    START = 0x0000
    SUSPENSION = 0x0001
    ERROR = 0x0002
    END = 0x0003
    COMMAND_ACK = 0x0004
    PROPOSE_RUN_COMPLETION = 0x0005
    AWAITING_ON = 0x0006
    PROPOSE_RUN_COMPLETION_ACK = 0x0007

    # Extensions, which the server and perdure's SDK use only if both support them.
    POOLED = 0x03E4  # from the server, after Start: every step retry needs a permit
    PERMIT_REQUEST = 0x03E5  # a step's name, or empty to withdraw the request (rate_limits.py)
    PERMIT = 0x03E6  # from the server, empty: allows one retry
    HANDLER_PAUSED = 0x03E7  # from the server, empty: don't start or retry any more steps
    RECALLED = 0x03E8  # empty: ends an attempt whose steps were all waiting for a slot
    PUBLICATION = 0x03F0  # a ``Publication`` (stream_frames.py)
    STORED = 0x03F1  # from the server: ``Stored``, which acknowledges a publication
    STEP_REPORT = 0x03F2  # a ``StepReport`` (step_reports.py)
    SET_LABELS = 0x03F3  # changes to the invocation's labels, as text
    HOLD = 0x03F5  # a ``Hold`` (pool_holds.py)
    ATTEMPT_REPORT = 0x03F6  # an ``AttemptReport`` (step_reports.py)
    UNREAD_SIGNAL = 0x03F7  # a warning that an abandoned wait has taken a signal, as text
    SAGA_OPENED = 0x03F8  # the attempt has entered its first saga

    INPUT_COMMAND = 0x0400
    OUTPUT_COMMAND = 0x0401
    GET_LAZY_STATE_COMMAND = 0x0402
    SET_STATE_COMMAND = 0x0403
    CLEAR_STATE_COMMAND = 0x0404
    CLEAR_ALL_STATE_COMMAND = 0x0405
    GET_LAZY_STATE_KEYS_COMMAND = 0x0406
    GET_EAGER_STATE_COMMAND = 0x0407
    GET_EAGER_STATE_KEYS_COMMAND = 0x0408
    GET_PROMISE_COMMAND = 0x0409
    PEEK_PROMISE_COMMAND = 0x040A
    COMPLETE_PROMISE_COMMAND = 0x040B
    SLEEP_COMMAND = 0x040C
    CALL_COMMAND = 0x040D
    ONE_WAY_CALL_COMMAND = 0x040E
    SEND_SIGNAL_COMMAND = 0x0410
    RUN_COMMAND = 0x0411
    ATTACH_INVOCATION_COMMAND = 0x0412
    GET_INVOCATION_OUTPUT_COMMAND = 0x0413
    COMPLETE_AWAKEABLE_COMMAND = 0x0414

    GET_LAZY_STATE_COMPLETION = 0x8002
    GET_LAZY_STATE_KEYS_COMPLETION = 0x8006
    GET_PROMISE_COMPLETION = 0x8009
    PEEK_PROMISE_COMPLETION = 0x800A
    COMPLETE_PROMISE_COMPLETION = 0x800B
    SLEEP_COMPLETION = 0x800C
    CALL_COMPLETION = 0x800D
    CALL_INVOCATION_ID_COMPLETION = 0x800E
    RUN_COMPLETION = 0x8011
    ATTACH_INVOCATION_COMPLETION = 0x8012
    GET_INVOCATION_OUTPUT_COMPLETION = 0x8013
    SIGNAL_NOTIFICATION = 0xFBFF


COMMAND_FIRST = 0x0400
NOTIFICATION_FIRST = 0x8000
CUSTOM_FIRST = 0xFC00


def is_command(type_code: int) -> bool:
    """Returns whether a frame type denotes a journal command, such as a call or a sleep.

    Only these frames advance the command index. Notifications and control messages don't.
    """
    return COMMAND_FIRST <= type_code < NOTIFICATION_FIRST


class Frame(msgspec.Struct, frozen=True):
    """A service protocol message, consisting of a type code, flags and a serialized payload."""

    type: int
    flags: int
    payload: bytes


class Oversize(msgspec.Struct, frozen=True):
    """The type and declared length of a frame that was rejected for being too large."""

    type: int
    length: int


def encode_frame(type_code: int, payload: bytes, flags: int = 0) -> bytes:
    return _HEADER.pack(type_code, flags, len(payload)) + payload


def encode_header(type_code: int, length: int, flags: int = 0) -> bytes:
    """Encodes a frame header on its own, so that a large payload can be sent without a copy."""
    return _HEADER.pack(type_code, flags, length)


class FrameReader:
    """Splits a byte stream into frames. Buffers at most one incomplete frame."""

    __slots__ = ("_limit", "_missing", "_parts", "oversize", "unfinished_bytes")

    def __init__(self, limit_bytes: int) -> None:
        self._limit = limit_bytes
        self._parts: list[bytes] = []
        self.unfinished_bytes = 0  # buffered bytes of an incomplete frame
        self._missing = HEADER_BYTES
        self.oversize: Oversize | None = None

    @property
    def is_between_frames(self) -> bool:
        """True if the stream may end here without truncating a frame."""
        return self.unfinished_bytes == 0

    def feed(self, chunk: bytes) -> list[Frame]:
        """Consumes a chunk of input, and returns any frames that are now complete.

        If a header declares a length of ``limit_bytes`` or more, ``oversize`` is set. The preceding
        frames are still returned, but all further input is ignored.
        """
        if self.oversize is not None:
            return []
        if self._parts:
            self._parts.append(chunk)
            self.unfinished_bytes += len(chunk)
            if self.unfinished_bytes < self._missing:
                return []
            if self._missing > HEADER_BYTES:
                return self._complete()
            chunk = b"".join(self._parts)
            self._parts.clear()
            self.unfinished_bytes = 0
        frames: list[Frame] = []
        position, end = 0, len(chunk)
        while end - position >= HEADER_BYTES:
            type_code, flags, length = _HEADER.unpack_from(chunk, position)
            if length >= self._limit:
                self.oversize = Oversize(type_code, length)
                return frames
            after = position + HEADER_BYTES + length
            if after > end:
                self._missing = HEADER_BYTES + length
                break
            frames.append(Frame(type_code, flags, chunk[position + HEADER_BYTES : after]))
            position = after
        else:
            self._missing = HEADER_BYTES
        if position < end:
            rest = chunk[position:] if position else chunk
            self._parts.append(rest)
            self.unfinished_bytes = len(rest)
        return frames

    def _complete(self) -> list[Frame]:
        """Removes the completed frame from the buffer, and returns it with any frames that follow.

        The payload can be many megabytes, so it is copied only once.
        """
        parts, excess = self._parts, self.unfinished_bytes - self._missing
        type_code, flags, _ = _HEADER.unpack_from(parts[0])
        last = parts[-1]
        end = len(last) - excess
        first = memoryview(parts[0])[HEADER_BYTES:]
        payload = b"".join([first, *parts[1:-1], memoryview(last)[:end]])
        self._parts, self.unfinished_bytes, self._missing = [], 0, HEADER_BYTES
        frames = [Frame(type_code, flags, payload)]
        if excess:
            frames += self.feed(last[end:])
        return frames
