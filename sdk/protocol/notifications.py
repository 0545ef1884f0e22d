"""The messages in which the server delivers results and signals to a handler."""

from collections.abc import Callable
from typing import Any

import msgspec


class Notification(msgspec.Struct, frozen=True, gc=False):
    """A message from the server that delivers either a command's result or a signal.

    A result is identified by its completion ID, and a signal by its number or name.
    """

    completion: int | None
    signal: int | str | None
    # The protobuf field number of the result. None if this only acknowledges a result that the
    # current attempt proposed.
    kind: int | None
    content: bytes


Read = Callable[[Notification], Any]
"""A function that decodes a notification, and returns its value or raises its error."""
