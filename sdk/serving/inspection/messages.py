"""The messages between a worker and the process that runs an inspection or a check for it.

For an inspection, the worker sends a ``Program`` with a ``HandlerName``, and then a ``Replay`` once
the program has loaded. For a check, it sends a ``CheckSetup``, and then one item or survey at a
time. The process sends ``(Message, value)`` tuples. Every message is pickled and prefixed with its
length.
"""

import enum
import pickle
import struct
from collections.abc import Callable
from typing import NamedTuple

from perdure.proto.inspection_exchange import InspectionRequest
from perdure.sdk.serialization.payloads import PayloadCodec
from perdure.sdk.serving.inspection.description import HandlerName, Program

LENGTH = struct.Struct("!Q")


class CodecSetup(NamedTuple):
    covers_text: bool
    copy: Callable[[], PayloadCodec] | None  # without it, the codec runs in the worker


class Replay(NamedTuple):
    request: InspectionRequest
    seconds: float  # what the import has left of the time limit
    codec: CodecSetup | None
    code: bytes  # from ``marshal_code``


class CheckSetup(NamedTuple):
    program: Program
    handlers: list[HandlerName]
    codec: CodecSetup | None
    on_disk: str  # if set, the file or module to load instead of the worker's version


class Message(enum.Enum):
    LOADED = enum.auto()
    UNLOADABLE = enum.auto()  # with the reason
    # These two come with a payload. The worker responds with bytes, or with a packed exception.
    ENCODE = enum.auto()
    DECODE = enum.auto()
    FINISHED = enum.auto()  # with the ``WorkerReply``, or an item's finding and CPU time


def pack(value: object) -> bytes:
    content = pickle.dumps(value)
    return LENGTH.pack(len(content)) + content
