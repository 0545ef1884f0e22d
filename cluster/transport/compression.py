"""Compresses the frames that a node sends to other zones, where traffic is slow or is billed.

Compression runs on the event loop, so it has a budget. Frames beyond that are sent as they are.
"""

import zlib

from perdure.cluster.protocol.message_codec import Deflated, encode
from perdure.core.limits import KIB, MIB

# Frames to other zones are compressed from this size on, within a byte budget per tick and node.
# At 12 to 22 ms per MB, that takes less than a tenth of the event loop's time.
FABRIC_COMPRESSED_BYTES_MIN = 4 * KIB
FABRIC_COMPRESSED_BYTES_PER_TICK = 4 * MIB


_LEVEL = 1  # level 6 takes two or three times as long, and saves a few percent more
_SAMPLE_BYTES = 2048
_RATIO_MAX = 0.7  # compressed or encrypted content doesn't reach this, even in base64


class Compressor:
    """Serves all sessions of a node. ``refill`` must be called on each tick of the fabric."""

    def __init__(self) -> None:
        self.refill()

    def refill(self) -> None:
        self._budget_bytes = FABRIC_COMPRESSED_BYTES_PER_TICK

    def compress(self, frame: bytes) -> bytes:
        """Returns a frame with the same messages: a smaller one if that is worth the time."""
        if not FABRIC_COMPRESSED_BYTES_MIN <= len(frame) <= self._budget_bytes:
            return frame
        if len(frame) > 4 * _SAMPLE_BYTES:
            middle = len(frame) // 2
            if self._deflate(frame[middle : middle + _SAMPLE_BYTES]) is None:
                return frame
        content = self._deflate(frame)
        if content is None:
            return frame
        # The frame may hold a part of a long message, so its replacement can't be split as well.
        first, *rest = encode(Deflated(content))
        return frame if rest else first

    def _deflate(self, data: bytes) -> bytes | None:
        self._budget_bytes -= len(data)
        content = zlib.compress(data, _LEVEL)
        return content if len(content) <= _RATIO_MAX * len(data) else None
