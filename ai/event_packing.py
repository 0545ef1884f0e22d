"""Compresses the events of a streamed response, which repeat the same fields for every token."""

import json
import zlib
from base64 import b64decode, b64encode
from typing import Any


def pack_events(events: list[Any]) -> str:
    """Converts JSON-serializable events to a string that a step can return."""
    return b64encode(zlib.compress(json.dumps(events).encode())).decode()


def unpack_events(packed: str) -> list[Any]:
    events: list[Any] = json.loads(zlib.decompress(b64decode(packed)))
    return events
