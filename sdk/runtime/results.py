"""Reads the results that notifications carry."""

from collections.abc import Callable
from typing import Any, Protocol

from perdure.sdk.errors import JournalMismatch
from perdure.sdk.protocol import wire
from perdure.sdk.protocol.journal import Notification
from perdure.sdk.protocol.wire import FAILURE, INVOCATION_ID, VALUE
from perdure.sdk.runtime.invocation import running_invocation
from perdure.sdk.runtime.loop import DurableFuture
from perdure.sdk.runtime.payloads import Payloads
from perdure.sdk.serialization.codec_interface import Codec
from perdure.sdk.source_location import describe_function


class _Source(Protocol):
    """A step or handler."""

    name: str

    @property
    def function(self) -> Callable[..., Any]: ...


def read_result(codec: Codec, notification: Notification, payloads: Payloads | None = None) -> Any:
    """Returns the value, or raises the failure that another handler or a step ended with.

    ``payloads``: how a value is encoded, if not as the invocation's own.
    """
    if notification.kind == VALUE:
        content = wire.read_value(notification.content)
        return codec.decode((payloads or running_invocation().payloads).decode(content))
    if notification.kind == FAILURE:
        raise running_invocation().payloads.decode_error(wire.read_failure(notification.content))
    return notification.content.decode() if notification.kind == INVOCATION_ID else None


def read_signal(codec: Codec, name: str, notification: Notification) -> Any:
    """Returns the value of a signal or awakeable, or raises the error that it has instead.

    Raises:
        ValueError: its sender has another type.
    """
    try:
        return read_result(codec, notification)
    except ValueError as error:
        raise ValueError(
            f"{name} received a value that doesn't match its declared type: {error}"
        ) from error


def read_declared(
    future: DurableFuture[Any],
    source: _Source,
    codec: Codec,
    found: Notification,
    payloads: Payloads | None = None,
) -> Any:
    """Returns the same for a step or handler, whose declared type may be newer than the result.

    Raises:
        JournalMismatch: the type can't read it. A handler can't catch that and do something else.
    """
    try:
        return read_result(codec, found, payloads)
    except ValueError as error:
        lines = [
            f"The recorded result of {source.name} doesn't match its current return type.",
            f"  recorded     the result of {source.name}   {describe_function(source.function)}",
            f"  now          {error}   {future.place}",
            "The recorded result can't change, so correct the annotation.",
        ]
        raise JournalMismatch("\n".join(lines)) from None
