"""The metadata store interface: linearizable registers with compare-and-set and watches.

The rest of perdure depends only on this interface. Values are opaque bytes. Versions start at 1 and
increase by one with each successful ``cas``.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

from perdure.core.errors import MetadataTooLarge
from perdure.core.limits import METADATA_VALUE_BYTES_MAX

# Maximum size of a register's key.
METADATA_KEY_BYTES_MAX = 512


class Versioned(msgspec.Struct, frozen=True):
    """A register's value and version."""

    version: int
    value: bytes


class Conflict(msgspec.Struct, frozen=True):
    """The result of a compare-and-set whose expected version didn't match. Nothing was written.

    ``version`` is the register's current version, or None if the register doesn't exist.
    """

    version: int | None


class Unknown(msgspec.Struct, frozen=True):
    """The result of a compare-and-set that may or may not have taken effect.

    Read the register back to find out.
    """


CasOutcome = Versioned | Conflict | Unknown


class MetadataStore(Protocol):
    """A linearizable key-value store with compare-and-set. Each entry is called a *register*."""

    async def get(self, key: str) -> Versioned | None:
        """Returns the register's value and version, or None if it was never written.

        Raises:
            MetadataUnavailable: The read timed out.
        """
        ...

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        """Atomically writes ``value`` if the register's version is ``expected``.

        Pass None as ``expected`` to create a register that doesn't exist yet. Returns the new
        ``Versioned`` on success, ``Conflict`` if the version didn't match, or ``Unknown`` if the
        write wasn't confirmed.

        Raises:
            MetadataTooLarge: A size limit was exceeded. Nothing was written.
            MetadataUnavailable: The store is rejecting writes. As with ``Unknown``, this write may
                have taken effect.
        """
        ...

    def watch(self, prefix: str, on_change: Callable[[str], None]) -> Callable[[], None]:
        """Calls ``on_change(key)`` whenever a key that starts with ``prefix`` may have changed.

        Notifications are only hints, and may be lost, delayed or duplicated. Returns a function
        that cancels the watch.
        """
        ...


class Registers(MetadataStore, Protocol):
    """A store that can also list its registers."""

    async def scan(self, prefix: str) -> dict[str, Versioned]:
        """Returns a consistent snapshot of all registers whose keys start with ``prefix``.

        Raises:
            MetadataUnavailable: The read timed out.
        """
        ...


class Watchers:
    """A registry of watch callbacks, for use by store implementations."""

    def __init__(self) -> None:
        self._callbacks: dict[object, tuple[str, Callable[[str], None]]] = {}

    def add(self, prefix: str, on_change: Callable[[str], None]) -> Callable[[], None]:
        """Registers a callback for a key prefix. Returns a function that removes it."""
        entry = object()
        self._callbacks[entry] = prefix, on_change

        def remove() -> None:
            self._callbacks.pop(entry, None)

        return remove

    def notify(self, key: str) -> None:
        for prefix, on_change in list(self._callbacks.values()):
            if key.startswith(prefix):
                on_change(key)


def check_size(key: str, value: bytes) -> None:
    """Raises MetadataTooLarge if the key or the value exceeds its size limit."""
    if len(key.encode()) > METADATA_KEY_BYTES_MAX or len(value) > METADATA_VALUE_BYTES_MAX:
        raise MetadataTooLarge(
            f"metadata key {key[:100]} has a value of {len(value)} bytes: values are limited to "
            f"{METADATA_VALUE_BYTES_MAX} bytes, and keys to {METADATA_KEY_BYTES_MAX}"
        )
