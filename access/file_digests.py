"""Detects differences between the nodes' access files.

If the files differ, a caller's permissions can depend on which node handles the request.
"""

from hashlib import sha256

from perdure.cluster.metadata.register_store import Registers, Versioned

_PREFIX = "access-file/"
_NO_FILE = b""


class FileDigests:
    """Lets nodes compare their access files by sharing digests in the metadata store."""

    def __init__(self, registers: Registers, node: str) -> None:
        self._registers = registers
        self._key = f"{_PREFIX}{node}"
        self._published: bytes | None = None
        self.known: dict[str, bytes] = {}
        """The digests by node. Empty if this node has no access file."""

    async def exchange(self, content: bytes | None) -> None:
        """Exchanges digests of the access file with the other nodes.

        Publishes the digest of ``content``, and loads every node's digest into ``self.known``. If
        this node has no access file, ``content`` is None and ``self.known`` is cleared.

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
        """Stores the digest in a metadata register, unless the register is already up to date.

        Returns False if the write wasn't confirmed.
        """
        stored = await self._registers.get(self._key)
        if digest == (stored.value if stored is not None else _NO_FILE):
            return True
        version = stored.version if stored is not None else None
        return isinstance(await self._registers.cas(self._key, version, digest), Versioned)
