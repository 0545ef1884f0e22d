"""Detects nodes from releases before 0.2, which use an incompatible wire protocol.

They are rejected in their own protocol, so that the reason appears in their logs too.
"""

from struct import Struct

import msgspec

from perdure.core.errors import IncompatibleNode

METHOD = "/perdure.Fabric/Wire"
"""The gRPC method that such nodes call when they use TLS."""

_REJECTED, _HELLO = 0x0013, 0x0010
_HEAD = Struct("<IHH")  # length of the frame, then number and length of its message


def upgrade_error() -> IncompatibleNode:
    """Returns the error for a connection between this node and one from a release before 0.2."""
    return IncompatibleNode(
        "one of the two nodes runs a release before 0.2, and they can't talk to each other: stop "
        "all nodes of the cluster, upgrade them, and start them again"
    )


def is_hello(data: bytes) -> bool:
    """Returns True if these first bytes of a connection are an old node's handshake."""
    if len(data) < _HEAD.size:
        return False
    frame_length, number, length = _HEAD.unpack_from(data)
    return bool(number == _HELLO and frame_length == length + 4)


def rejection() -> bytes:
    """Returns a message in the old protocol that rejects a handshake with ``upgrade_error``."""
    error = upgrade_error()
    body = msgspec.msgpack.encode((_REJECTED, error.code, error.message))
    return _HEAD.pack(len(body) + 4, _REJECTED, len(body)) + body
