"""Transparent compression of values that exceed the register size limit.

Such values typically shrink to a few percent of their size. Smaller values are stored uncompressed,
so that older releases can read them.
"""

from collections.abc import Callable

from perdure.cluster.metadata.register_store import CasOutcome, MetadataStore, Versioned
from perdure.core.limits import METADATA_VALUE_BYTES_MAX

_COMPRESSED = b"\xc1"  # never the first byte of MessagePack
_PRESET = 1  # Its 1 MiB dictionary is large enough to reach a registry's earlier deployments.


def compress(value: bytes) -> bytes:
    """Compresses a MessagePack value if it is too large for a register."""
    if len(value) <= METADATA_VALUE_BYTES_MAX:
        return value
    import lzma  # Imported lazily, because few nodes need it.

    return _COMPRESSED + lzma.compress(value, preset=_PRESET)


def decompress(value: bytes) -> bytes:
    """Reverses ``compress``. Uncompressed values are returned unchanged."""
    if value.startswith(_COMPRESSED):
        import lzma

        return lzma.decompress(value[len(_COMPRESSED) :])
    return value


class CompressedRegisters:
    """A ``MetadataStore`` wrapper that compresses and decompresses large values."""

    def __init__(self, metadata: MetadataStore) -> None:
        self._metadata = metadata

    async def get(self, key: str) -> Versioned | None:
        register = await self._metadata.get(key)
        return None if register is None else Versioned(register.version, decompress(register.value))

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        return await self._metadata.cas(key, expected, compress(value))

    def watch(self, prefix: str, on_change: Callable[[str], None]) -> Callable[[], None]:
        return self._metadata.watch(prefix, on_change)
