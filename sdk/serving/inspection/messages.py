"""The messages between a worker and the process that runs an inspection for it.

The worker sends a ``Program``, and then a ``Replay`` once the program has loaded. The process sends
``(Message, value)`` tuples. Every message is pickled and prefixed with its length.
"""

import enum
import pickle
import struct
from collections.abc import Callable
from typing import NamedTuple

from perdure.proto.inspection_exchange import InspectionRequest
from perdure.sdk.serialization.payloads import PayloadCodec

LENGTH = struct.Struct("!Q")


class Replay(NamedTuple):
    request: InspectionRequest
    seconds: float  # what the import has left of the time limit
    has_codec: bool
    covers_text: bool
    copy_codec: Callable[[], PayloadCodec] | None  # without it, the codec runs in the worker


class Message(enum.Enum):
    LOADED = enum.auto()
    UNLOADABLE = enum.auto()  # with the reason
    # These two come with a payload. The worker responds with bytes, or with a packed exception.
    ENCODE = enum.auto()
    DECODE = enum.auto()
    FINISHED = enum.auto()  # with the ``WorkerReply``


def pack(value: object) -> bytes:
    content = pickle.dumps(value)
    return LENGTH.pack(len(content)) + content
