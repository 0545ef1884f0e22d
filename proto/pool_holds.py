"""How a handler asks the server to hold back a shared pool.

This extends the service protocol. The server offers it by listing ``holdable_pools`` in the Start
message. The payload is MessagePack.
"""

import msgspec

HOLD = 0x03F5
"""The type of the frame that carries a ``Hold``, in the response of an attempt."""


class Hold(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Nothing may start in ``pool`` for ``duration_ms``. The invocation must count in that pool."""

    pool: str
    duration_ms: int


encode_hold = msgspec.msgpack.Encoder().encode
decode_hold = msgspec.msgpack.Decoder(Hold).decode
