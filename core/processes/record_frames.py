"""Carries a worker's log records to a node that logs in JSON.

A record travels in the pipe for the worker's other output, which keeps both in order. It is
written as a *frame*: a marker followed by a JSON array, on one line. The node chooses the marker at
random, so text that a program merely prints is never taken for a frame.
"""

import json
import os
import stat
from collections.abc import Iterator, Mapping
from functools import cache
from typing import NamedTuple

from perdure.core.entropy import SystemEntropy
from perdure.core.limits import KIB

# Longer lines and records are split, so that output without newlines can't exhaust memory.
OUTPUT_LINE_BYTES_MAX = 256 * KIB
# JSON needs up to six bytes for each byte of a record, plus room for the marker and the level.
FRAME_BYTES_MAX = 6 * OUTPUT_LINE_BYTES_MAX + KIB

_VARIABLE = "_PERDURE_LOG_FRAMES"


class Output(NamedTuple):
    """A log record, or a printed line, which has no level."""

    text: str
    level: int | None = None
    exception: str = ""


# --- The node's side ------------------------------------------------------------------------------


def request_frames() -> dict[str, str]:
    """Returns the environment variables that make a worker frame its records for this process."""
    return {_VARIABLE: _own_marker()}


def bind_to_pipe(env: Mapping[str, str], stderr: int | None) -> Mapping[str, str]:
    """Limits a request for frames to the pipe that is the worker's stderr.

    The worker's descendants inherit the request, but their output may go somewhere else.
    """
    if _VARIABLE not in env or stderr is None:
        return env
    return {**env, _VARIABLE: f"{env[_VARIABLE]}:{os.fstat(stderr).st_ino}"}


def is_line_too_long(start: bytes) -> bool:
    """Returns whether an unfinished line must be cut. A frame has room for its escapes."""
    if len(start) < OUTPUT_LINE_BYTES_MAX:
        return False
    has_frame = _own_marker().encode() in start
    return not has_frame or len(start) >= OUTPUT_LINE_BYTES_MAX + FRAME_BYTES_MAX


def decode_line(line: bytes) -> list[Output]:
    """Returns the contents of a line of output. A frame may follow an unfinished ``print``."""
    whole = line.decode(errors="replace")
    printed, marker, frame = whole.rpartition(_own_marker())
    try:
        fields = json.loads(frame) if marker else None
    except (ValueError, RecursionError):  # another writer's output has interrupted the frame
        fields = None
    match fields:
        case [str(text), int(level), str(exception)]:
            record = Output(text, level, exception)
            return [Output(printed), record] if printed else [record]
        case _:
            return [Output(whole)]


@cache
def _own_marker() -> str:
    return f"perdure-record-{SystemEntropy().bits(64):016x}"


# --- The worker's side ----------------------------------------------------------------------------


def find_marker(descriptor: int) -> str | None:
    """Returns the marker for frames, or None if no node expects any from this file descriptor."""
    marker, _, inode = os.environ.get(_VARIABLE, "").partition(":")
    try:
        status = os.fstat(descriptor)
    except OSError:
        return None
    # A regular file may have the same inode number as the pipe.
    return marker if stat.S_ISFIFO(status.st_mode) and inode == str(status.st_ino) else None


def encode_record(marker: str, record: Output) -> Iterator[str]:
    """Yields the lines for a record. There is only one, unless the record is very long."""
    text, level, exception = record
    if len((text + exception).encode(errors="backslashreplace")) <= OUTPUT_LINE_BYTES_MAX:
        yield f"{marker}{json.dumps(record)}\n"
        return
    half = (len(text) + len(exception)) // 2
    rest = max(half - len(text), 0)
    yield from encode_record(marker, Output(text[:half], level, exception[:rest]))
    yield from encode_record(marker, Output(text[half:], level, exception[rest:]))
