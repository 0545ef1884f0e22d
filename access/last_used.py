"""Tracks when each API key secret was last used.

To keep requests cheap, a request only adds the secret's digest to a set. A background task
timestamps the digests once a minute, and saves this node's times to the metadata store once an
hour.
"""

import asyncio
from collections.abc import Callable, Collection
from contextlib import suppress

import msgspec

from perdure.cluster.metadata.register_store import Registers
from perdure.core.clock import Clock
from perdure.core.errors import MetadataUnavailable

# A key's last use is tracked to the minute, and stored once an hour.
KEY_USE_POLL_MS = 60_000
KEY_USE_WRITE_MS = 3_600_000


PREFIX = "access-used/"
Times = dict[bytes, int]
"""Maps the digest of an API key secret to its last use, in milliseconds since the epoch."""


class KeyUse:
    """Tracks when API keys were last used on this node.

    Whenever a request is authenticated, pass the digest of its secret to the ``note`` method.
    """

    def __init__(self, registers: Registers, node: str, clock: Clock) -> None:
        self._registers = registers
        self._key = f"{PREFIX}{node}"
        self._clock = clock
        self._recent = set[bytes]()
        self._times: Times = {}
        self.note: Callable[[bytes], None] = self._recent.add

    async def read_all(self) -> Times:
        """Returns when each secret was last used on any node.

        Falls back to this node's own times if the metadata store is unavailable.
        """
        self._poll()
        node_times = [self._times]
        with suppress(MetadataUnavailable):
            registers = await self._registers.scan(PREFIX)
            node_times += [_decode(each.value) for each in registers.values()]
        return _merge(node_times)

    async def run(self, digests: Callable[[], Collection[bytes]]) -> None:
        """Saves the last-use times once an hour, until cancelled.

        ``digests`` returns the digests of the secrets that still exist. A save is skipped if the
        metadata store is unavailable.
        """
        while True:
            for _ in range(KEY_USE_WRITE_MS // KEY_USE_POLL_MS):
                await asyncio.sleep(KEY_USE_POLL_MS / 1000)
                self._poll()
            with suppress(MetadataUnavailable):
                await self.write(digests())

    async def write(self, digests: Collection[bytes]) -> None:
        """Saves this node's last-use times to the metadata store, if they have changed.

        ``digests`` lists the secrets that still exist. Times for any others are discarded.

        Raises:
            MetadataUnavailable: The register can't be written.
        """
        self._poll()
        known = await self._registers.get(self._key)
        former = _decode(known.value) if known is not None else {}
        merged = _merge([former, self._times])
        times = {digest: at_ms for digest, at_ms in merged.items() if digest in digests}
        if times != former:
            version = known.version if known is not None else None
            await self._registers.cas(self._key, version, msgspec.msgpack.encode(times))

    def _poll(self) -> None:
        """Assigns the current time to the secrets used since the previous poll."""
        self._times.update(dict.fromkeys(self._recent, self._clock.now_ms()))
        self._recent.clear()


def _decode(value: bytes) -> Times:
    return msgspec.msgpack.decode(value, type=Times)


def _merge(node_times: list[Times]) -> Times:
    merged: Times = {}
    for times in node_times:
        for digest, at_ms in times.items():
            merged[digest] = max(at_ms, merged.get(digest, 0))
    return merged
