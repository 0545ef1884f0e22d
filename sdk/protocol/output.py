"""The interface through which an attempt writes its response to the server."""

from typing import Protocol


class Output(Protocol):
    """Receives the bytes that an attempt sends to the server."""

    def write(self, data: bytes) -> None: ...

    def close(self) -> None:
        """Ends the response. Call this once, after the attempt's last message."""
        ...


class ClosedOutput:
    """A no-op ``Output``, used once an attempt has ended."""

    def write(self, data: bytes) -> None:
        """Drops the data: nothing may follow the last message."""

    def close(self) -> None:
        """Does nothing: the response is already closed."""
