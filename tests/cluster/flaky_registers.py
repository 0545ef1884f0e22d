"""In-memory metadata with delays, unknown outcomes and lost hints.

It is linearizable, and passes the metadata tests. A write with an unknown outcome took effect at
once, will take effect later, or never does.
"""

import asyncio
import random
from collections.abc import Callable
from contextvars import Context, copy_context

from perdure.cluster.metadata.register_store import CasOutcome, Conflict, Unknown, Versioned
from perdure.core.errors import MetadataUnavailable


class FlakyRegisters:
    """Implements ``MetadataStore`` on the running loop. All nodes share one instance."""

    def __init__(self, dice: random.Random) -> None:
        self.dice = dice
        self.values: dict[str, Versioned] = {}
        self.unknown_chance = 0.0
        self.lost_hint_chance = 0.0
        self.delay_s = 0.002
        self.is_down = False
        self.writes = 0
        self._watchers: list[tuple[str, Callable[[str], None], Context]] = []

    async def get(self, key: str) -> Versioned | None:
        await self._delay()
        found = self.values.get(key)
        await self._delay()
        return found

    async def scan(self, prefix: str) -> dict[str, Versioned]:
        await self._delay()
        found = {key: value for key, value in self.values.items() if key.startswith(prefix)}
        await self._delay()
        return found

    async def cas(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        await self._delay()
        if self.dice.random() < self.unknown_chance:
            fate = self.dice.random()
            if fate < 0.4:
                self._write(key, expected, value)
            elif fate < 0.7:
                delay = self.dice.random()
                asyncio.get_running_loop().call_later(delay, self._write, key, expected, value)
            return Unknown()
        outcome = self._write(key, expected, value)
        await self._delay()
        return outcome

    def watch(self, prefix: str, hint: Callable[[str], None]) -> Callable[[], None]:
        entry = (prefix, hint, copy_context())  # a hint runs in the context of its watcher
        self._watchers.append(entry)
        return lambda: self._watchers.remove(entry)

    def _write(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        known = self.values.get(key)
        version = known.version if known is not None else None
        if version != expected:
            return Conflict(version)
        written = self.values[key] = Versioned((version or 0) + 1, value)
        self.writes += 1
        loop = asyncio.get_running_loop()
        for prefix, hint, context in self._watchers:
            if key.startswith(prefix) and self.dice.random() >= self.lost_hint_chance:
                delay = self.dice.random() * self.delay_s
                loop.call_later(delay, hint, key, context=context.copy())
        return written

    async def _delay(self) -> None:
        await asyncio.sleep(self.dice.random() * self.delay_s)
        if self.is_down:
            raise MetadataUnavailable("cut off from metadata")
