"""The protocol extension that lets a handler put a shared pool on hold.

Nothing starts in the pool until the hold expires. The server advertises the extension by listing
``holdable_pools`` in the Start message. A handler's request is a ``Hold``, encoded as MessagePack.
"""

import msgspec


class Hold(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A request to stop anything from starting in ``pool`` for ``duration_ms``.

    The requesting invocation must be a member of the pool.
    """

    pool: str
    duration_ms: int


encode_hold = msgspec.msgpack.Encoder().encode
decode_hold = msgspec.msgpack.Decoder(Hold).decode
