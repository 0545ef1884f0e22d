"""A client of metadata registers that records its operations for ``registers.py``."""

import random
from collections.abc import Sequence

from tests.simulation.harness.metadata.registers import Found, Lost, Operation, Wrote

from perdure.cluster.metadata.register_store import Conflict, MetadataStore, Versioned
from perdure.core.clock import Clock
from perdure.core.errors import MetadataUnavailable


class RegisterClient:
    """Runs one operation at a time on random registers."""

    def __init__(
        self,
        store: MetadataStore,
        clock: Clock,
        dice: random.Random,
        history: list[Operation],
        keys: Sequence[str] = "ab",
    ) -> None:
        self._store = store
        self._clock = clock
        self._dice = dice
        self._history = history
        self._keys = keys
        self._known: dict[str, int | None] = {}

    async def step(self) -> None:
        """Reads or writes a random register."""
        if self._dice.random() < 0.5:
            await self.read(self._dice.choice(self._keys))
        else:
            await self.write(self._dice.choice(self._keys))

    async def read(self, key: str) -> None:
        operation = self._begin(key)
        try:
            found = await self._store.get(key)
        except MetadataUnavailable:
            return
        self._known[key] = found.version if found is not None else None
        operation.response = Found((found.version, found.value) if found is not None else None)
        operation.responded_at = self._clock.monotonic()

    async def write(self, key: str) -> None:
        operation = self._begin(key)
        operation.expected = self._known.get(key)
        operation.value = b"%d" % len(self._history)
        outcome = await self._store.cas(key, operation.expected, operation.value)
        if isinstance(outcome, Versioned):
            operation.response = Wrote(outcome.version)
        elif isinstance(outcome, Conflict):
            operation.response = Lost(outcome.version)
        else:
            return
        self._known[key] = outcome.version
        operation.responded_at = self._clock.monotonic()

    def _begin(self, key: str) -> Operation:
        operation = Operation(key, self._clock.monotonic())
        self._history.append(operation)
        return operation
