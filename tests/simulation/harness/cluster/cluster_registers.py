"""Metadata registers of a simulated cluster: watched, and unreliable if a test asks for it.

Unreliable registers behave like metadata that lost the disks of its quorum or was restored from a
backup. Acknowledged writes disappear, and reads return old values. The cluster may stop then, but
must not lose or repeat anything silently.
"""

import asyncio
import random
from collections.abc import Callable

from tests.cluster.flaky_registers import FlakyRegisters
from tests.simulation.harness.cluster.cluster_monitor import Monitor

from perdure.cluster.control.membership import PARTITIONS_PREFIX
from perdure.cluster.metadata.register_store import CasOutcome, Versioned
from perdure.core.errors import MetadataUnavailable
from perdure.core.limits import METADATA_CALL_MS, METADATA_TRY_MS


class WatchedRegisters(FlakyRegisters):
    """Registers that report writes to the monitor.

    ``stale_chance``: that a read returns the previous value. ``lost_chance``: that a write is
    undone later. Both apply only while ``is_unreliable``.
    """

    def __init__(self, dice: random.Random, monitor: Monitor) -> None:
        super().__init__(dice)
        self.stale_chance = 0.0
        self.lost_chance = 0.0
        self.broken_promises = 0
        self.is_unreliable = False
        self.is_reachable: Callable[[], bool] = lambda: True  # called within a process
        self._monitor = monitor
        self._before: dict[str, Versioned | None] = {}

    async def get(self, key: str) -> Versioned | None:
        found = await super().get(key)
        if (
            self.is_unreliable
            and self._before.get(key) is not None
            and self.dice.random() < self.stale_chance
        ):
            self.broken_promises += 1
            return self._before[key]
        return found

    async def _delay(self) -> None:
        """Retries until the registers are reachable, as the real client does."""
        waited_ms = 0
        while not self.is_reachable():
            if waited_ms >= METADATA_CALL_MS:
                raise MetadataUnavailable("no majority is reachable")
            await asyncio.sleep(METADATA_TRY_MS / 2000)
            waited_ms += METADATA_TRY_MS // 2
        await super()._delay()

    def _write(self, key: str, expected: int | None, value: bytes) -> CasOutcome:
        before = self.values.get(key)
        outcome = super()._write(key, expected, value)
        if isinstance(outcome, Versioned):
            self._before[key] = before
            if key.startswith(PARTITIONS_PREFIX):
                self._monitor.on_partition(int(key.removeprefix(PARTITIONS_PREFIX)), value)
            if self.is_unreliable and self.dice.random() < self.lost_chance:
                loop = asyncio.get_running_loop()
                loop.call_later(self.dice.random() * 2, self._undo, key, outcome.version, before)
        return outcome

    def _undo(self, key: str, version: int, before: Versioned | None) -> None:
        found = self.values.get(key)
        if (
            self.is_unreliable
            and found is not None
            and found.version == version
            and before is not None
        ):
            self.broken_promises += 1
            self.values[key] = before
