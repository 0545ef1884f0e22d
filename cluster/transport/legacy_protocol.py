"""Recognizes nodes of releases before 0.2, whose messages were frames of another form.

Such nodes can't work with this release. They get the reason in their own form, so that it is in
their logs, too.
"""

from struct import Struct

import msgspec

from perdure.core.errors import IncompatibleNode

METHOD = "/perdure.Fabric/Wire"
"""What such nodes call if they have certificates."""

_REJECTED, _HELLO = 0x0013, 0x0010
_HEAD = Struct("<IHH")  # length of the frame, then number and length of its message


def upgrade_error() -> IncompatibleNode:
    """Returns the reason for both sides."""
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
    """Returns the refusal in the old form."""
    error = upgrade_error()
    body = msgspec.msgpack.encode((_REJECTED, error.code, error.message))
    return _HEAD.pack(len(body) + 4, _REJECTED, len(body)) + body
