"""Remembers when each secret of an API key was last used.

A request only adds to a set. Each node writes its times to a register of its own once an hour. A
secret is named by its digest.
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


_PREFIX = "access-used/"
Times = dict[bytes, int]
"""Milliseconds since the epoch, by digest."""


class KeyUse:
    """The times that this node knows. ``note`` is called with the digest of each valid secret."""

    def __init__(self, registers: Registers, node: str, clock: Clock) -> None:
        self._registers = registers
        self._key = f"{_PREFIX}{node}"
        self._clock = clock
        self._recent = set[bytes]()
        self._times: Times = {}
        self.note: Callable[[bytes], None] = self._recent.add

    async def read_all(self) -> Times:
        """Returns the latest times of all nodes; without metadata, only those of this node."""
        self._poll()
        node_times = [self._times]
        with suppress(MetadataUnavailable):
            registers = await self._registers.scan(_PREFIX)
            node_times += [_decode(each.value) for each in registers.values()]
        return _merge(node_times)

    async def run(self, digests: Callable[[], Collection[bytes]]) -> None:
        """Writes the register once an hour. ``digests``: those of the present keys."""
        while True:
            for _ in range(KEY_USE_WRITE_MS // KEY_USE_POLL_MS):
                await asyncio.sleep(KEY_USE_POLL_MS / 1000)
                self._poll()
            with suppress(MetadataUnavailable):
                await self.write(digests())

    async def write(self, digests: Collection[bytes]) -> None:
        """Writes the register, if a key was used since the last time. Removed keys are left out.

        Raises:
            MetadataUnavailable: it can't be written now.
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
        """Gives the secrets that were used since the last look the present time."""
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
