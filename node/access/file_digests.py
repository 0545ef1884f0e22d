"""Detects nodes whose access files differ, which would give callers inconsistent permissions."""

from hashlib import sha256

from perdure.cluster.metadata.register_store import Registers, Versioned

_PREFIX = "access-file/"
_NO_FILE = b""


class FileDigests:
    """Shares each node's access file digest with the others through the metadata store."""

    def __init__(self, registers: Registers, node: str) -> None:
        self._registers = registers
        self._key = f"{_PREFIX}{node}"
        self._published: bytes | None = None
        self.known: dict[str, bytes] = {}
        """The digests by node. Empty if this node has no access file."""

    async def exchange(self, content: bytes | None) -> None:
        """Publishes the digest of this node's access file, and loads all digests into ``known``.

        ``content`` is None if this node has no access file, in which case ``known`` is cleared.

        Raises:
            MetadataUnavailable: The registers can't be read or written.
        """
        digest = sha256(content).digest() if content is not None else _NO_FILE
        if digest != self._published:
            # After a write that may have failed, the next exchange reads the register again.
            self._published = None
            if await self._publish(digest):
                self._published = digest
        if content is None:
            self.known = {}
            return
        registers = await self._registers.scan(_PREFIX)
        self.known = {key.removeprefix(_PREFIX): each.value for key, each in registers.items()}

    async def _publish(self, digest: bytes) -> bool:
        """Writes the digest if necessary, and returns whether it is known to be stored."""
        stored = await self._registers.get(self._key)
        if digest == (stored.value if stored is not None else _NO_FILE):
            return True
        version = stored.version if stored is not None else None
        return isinstance(await self._registers.cas(self._key, version, digest), Versioned)
