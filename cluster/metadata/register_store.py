"""Interface of the metadata: linearizable registers with compare-and-set, and hints of changes.

The rest of perdure relies on nothing else. Values are bytes. Versions start at 1 and grow by one
with each successful ``cas``.
"""

from collections.abc import Callable
from typing import Protocol

import msgspec

from perdure.core.errors import MetadataTooLarge
from perdure.core.limits import METADATA_VALUE_BYTES_MAX

# Maximum size of a register's key.
METADATA_KEY_BYTES_MAX = 512


class Versioned(msgspec.Struct, frozen=True):
    """Value and version of a register."""

    version: int
    value: bytes


class Conflict(msgspec.Struct, frozen=True):
    """The register had another version than expected: ``version``, or None if it doesn't exist."""

    version: int | None


class Unknown(msgspec.Struct, frozen=True):
    """The write may have happened. Read the register and compare it with what you wrote."""


CasOutcome = Versioned | Conflict | Unknown


class MetadataStore(Protocol):
    """Linearizable registers with compare-and-set."""

    async def get(self, key: str) -> Versioned | None:
        """Returns the register's value, or None if it was never written.

        Raises:
            MetadataUnavailable: it could not be read in time.
        """
        ...

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        """Writes ``value`` if the version is ``expected`` (None: if the register doesn't exist).

        Raises:
            MetadataTooLarge: nothing was written.
            MetadataUnavailable: the store refuses writes now. As after Unknown, this one may have
                happened.
        """
        ...

    def watch(self, prefix: str, on_change: Callable[[str], None]) -> Callable[[], None]:
        """Calls ``hint(key)`` when a key below ``prefix`` may have changed.

        Hints may be lost, late or repeated. Call the returned function to end them.
        """
        ...


class Registers(MetadataStore, Protocol):
    """A store that can also list its registers."""

    async def scan(self, prefix: str) -> dict[str, Versioned]:
        """Returns all registers below ``prefix``, as of one moment.

        Raises:
            MetadataUnavailable: they could not be read in time.
        """
        ...


class Watchers:
    """The callbacks of the callers of ``watch``."""

    def __init__(self) -> None:
        self._callbacks: dict[object, tuple[str, Callable[[str], None]]] = {}

    def add(self, prefix: str, on_change: Callable[[str], None]) -> Callable[[], None]:
        """Registers a callback for keys below ``prefix``. The returned function removes it."""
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
    """Raises MetadataTooLarge if a register exceeds the limits."""
    if len(key.encode()) > METADATA_KEY_BYTES_MAX or len(value) > METADATA_VALUE_BYTES_MAX:
        raise MetadataTooLarge(
            f"metadata key {key[:100]} has {len(value)} bytes: the limit is "
            f"{METADATA_VALUE_BYTES_MAX}, and {METADATA_KEY_BYTES_MAX} for the key"
        )
