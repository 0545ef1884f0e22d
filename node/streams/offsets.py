"""Formats and parses stream offsets for the Durable Streams protocol.

An offset looks like ``0000000000000002_0000000000000145``: the number of the latest break, then the
position. Both are zero-padded so that a stream's offsets sort lexicographically.
"""

import re

from perdure.core.errors import BadRequest
from perdure.engine.tables.streams import StreamRewrite
from perdure.node.streams.requests import START

_OFFSET = re.compile(r"([0-9]{16})_([0-9]{16})")


def format_offset(at: StreamRewrite) -> str:
    return f"{at.number:016d}_{at.position:016d}"


def parse_offset(text: str) -> StreamRewrite | None:
    """Parses a stream offset sent by a client.

    ``-1`` means the start of the stream. ``now`` means the current end, and is returned as None.

    Raises:
        BadRequest: The offset is malformed.
    """
    if text == "-1":
        return START
    if text == "now":
        return None
    match = _OFFSET.fullmatch(text)
    if match is None:
        raise BadRequest(
            "offset: expected an offset from an earlier response, `-1` for the beginning, or `now`"
        )
    return StreamRewrite(int(match[1]), int(match[2]))
