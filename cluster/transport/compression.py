"""Compresses frames sent to other zones, where bandwidth is limited or billed.

Compression runs on the event loop, so it is limited to a fixed number of bytes per tick. Frames
that exceed this budget are sent uncompressed.
"""

import zlib

from perdure.cluster.protocol.message_codec import Deflated, encode
from perdure.core.limits import KIB, MIB

# Smaller frames are never compressed.
FABRIC_COMPRESSED_BYTES_MIN = 4 * KIB
# The node's budget. At 12 to 22 ms per MB, it takes less than a tenth of the event loop's time.
FABRIC_COMPRESSED_BYTES_PER_TICK = 4 * MIB


_LEVEL = 1  # level 6 takes two or three times as long, and saves a few percent more
_SAMPLE_BYTES = 2048
_RATIO_MAX = 0.7  # compressed or encrypted content doesn't reach this, even in base64


class Compressor:
    """Compresses outgoing frames with zlib, within a byte budget that limits the CPU cost.

    All of a node's sessions share one instance. Call ``refill`` once a second (``FABRIC_TICK_MS``)
    to reset the budget.
    """

    def __init__(self) -> None:
        self.refill()

    def refill(self) -> None:
        self._budget_bytes = FABRIC_COMPRESSED_BYTES_PER_TICK

    def compress(self, frame: bytes) -> bytes:
        """Compresses a frame, and charges the work to the budget.

        Returns the frame unchanged if it is small, compresses poorly or exceeds the budget.
        """
        if not FABRIC_COMPRESSED_BYTES_MIN <= len(frame) <= self._budget_bytes:
            return frame
        # Try a sample first, to avoid spending the budget on incompressible data.
        if len(frame) > 4 * _SAMPLE_BYTES:
            middle = len(frame) // 2
            if self._deflate(frame[middle : middle + _SAMPLE_BYTES]) is None:
                return frame
        content = self._deflate(frame)
        if content is None:
            return frame
        # The frame may hold a chunk of a long message, and chunked messages can't be nested.
        first, *rest = encode(Deflated(content))
        return frame if rest else first

    def _deflate(self, data: bytes) -> bytes | None:
        self._budget_bytes -= len(data)
        content = zlib.compress(data, _LEVEL)
        return content if len(content) <= _RATIO_MAX * len(data) else None
