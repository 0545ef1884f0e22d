"""Simulates a node whose sets take long, so that the default settings make the next ones wait.

The limits are scaled down from 15 minutes and six hours.
"""

import asyncio
from bisect import bisect_left
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest.mock import patch

from msgspec.structs import replace
from tests.simulation.harness.backup.bank import Account
from tests.simulation.harness.backup.history import require
from tests.simulation.harness.backup.life import Life
from tests.simulation.harness.backup.simulation import BackupSimulation
from tests.simulation.harness.environment.step_threads import SimEvent

from perdure.core.errors import ObjectStoreUnavailable
from perdure.core.task_set import cancel_and_wait
from perdure.node.config.model import Config
from perdure.node.config.value_types import AUTO
from perdure.node.runtime import snapshot_setup
from perdure.node.snapshots import policy
from perdure.node.snapshots.continuous import backup_queue
from perdure.node.snapshots.formats.increment_format import (
    LOG_PREFIX,
    decode_increment,
    increment_key,
)
from perdure.node.snapshots.formats.snapshot_format import ChainPosition, SnapshotSet
from perdure.node.snapshots.set_taker import SetTaker
from perdure.storage.object_store import Condition

_INTERVAL_S, _HISTORY_S = 10, 120
# How long the scheduler may take to notice a limit, and to recover from a fault of the store.
_SLACK_S, _RECOVERY_S = 4, 40
# More than the node applies while one increment is being uploaded.
_SLACK_BYTES = 15_000
_take = SetTaker.take


class WaitingSimulation(BackupSimulation):
    """Runs a node with ``auto``, loses its disk, and lets the restored node finish its work."""

    def run(self) -> None:
        snapshots = replace(self._config.snapshots, interval_ms=AUTO, records=AUTO)
        self._config = replace(self._config, snapshots=snapshots)
        records = self.dice.choice((10, 100_000))
        with self._simulated():
            life = self._life = WaitingLife(self, self._config)
            with (
                patch.multiple(
                    snapshot_setup, SET_INTERVAL_MS=_INTERVAL_S * 1000, SET_RECORDS=records
                ),
                patch.object(policy, "SET_HISTORY_MS_MAX", _HISTORY_S * 1000),
                patch.object(backup_queue, "INCREMENTS_WAITING_BYTES_MAX", 1 << 26),
                patch.object(SetTaker, "take", lambda *each: life.take_and_check(*each)),
            ):
                life.process.run(life.run_with_slow_sets())
            self.time = life.process.loop.time() + 1
            self._run_drills()
            self._lose_disk()
            self._run_life("completion", 1000)


@dataclass
class _Saved:
    """The newest set, and the increments that have been stored since."""

    document: SnapshotSet
    began_at: float
    took_s: float
    tail_end: ChainPosition
    tail_bytes: int = 0


class WaitingLife(Life):
    """Judges each wait by what reaches the bucket, rather than by the scheduler's own figures."""

    def __init__(self, world: WaitingSimulation, config: Config) -> None:
        super().__init__(world, config)
        self._retain = max(2, config.snapshots.retain)
        self._saved: _Saved | None = None  # None during a set, and after a failed one
        self._pack_delay_s = self._uploaded_at = 0.0
        self._rejecting = 0.0, 0.0  # the period in which increments can't be uploaded
        self._lost_at: float | None = None  # when the newest set lost an increment
        self._early_at: float | None = None  # when a set began that should have waited
        self._put, self.process.store.put = self.process.store.put, self._put_slowly

    async def run_with_slow_sets(self) -> None:
        dice = self._dice
        await self._start()
        for number in range(dice.choice((1, 3, 15))):
            account = Account(f"ballast-{number}")
            await self.process.client.call(account.book, dice.randbytes(20_000).hex())
        await self._take_set()
        faults = (
            (self._reject_increments, 50),
            (self._lose_increment, 20),
            (self._disturb_store, 50),
        )
        actions = [(self._transfer, 8), (self._sample, 80)]
        actions += [each for each in faults if dice.random() < 0.35]
        tasks = [asyncio.create_task(self._repeat(*each)) for each in actions]
        tasks.append(asyncio.create_task(self._watch()))
        done, _ = await asyncio.wait(tasks, timeout=130, return_when=asyncio.FIRST_EXCEPTION)
        for task in done:
            task.result()
        await cancel_and_wait(*tasks)
        async with asyncio.timeout(300):
            while self._lost_at is not None:  # noqa: ASYNC110 - the time is simulated
                await asyncio.sleep(1)
        await self._sample()

    async def take_and_check(self, taker: SetTaker, reason: str) -> SnapshotSet:
        began, saved = self._now(), self._saved
        if reason == "due" and saved is not None and self._is_store_reliable():
            limit = self._find_limit(saved, early_s=1, early_bytes=_SLACK_BYTES)
            is_behind = began < self._rejecting[1] + _INTERVAL_S
            if not (limit or is_behind):  # The scheduler would swallow a violation.
                self._early_at = began
            self._world.happened[f"due: {limit or 'lag'}"] += 1
        self._saved, self._pack_delay_s = None, self._dice.choice((0, 1, 2, 5))
        document = await _take(taker, reason)
        self._saved = _Saved(document, began, max(0, self._uploaded_at - began), document.log)
        self._world.happened[f"sets: {reason}"] += 1
        self._lost_at = None
        return document

    async def _start(self) -> None:
        await super()._start()
        self._protected_at += _RECOVERY_S  # The first set is slow too.

    async def _sample(self) -> None:
        if self._lost_at is None:
            await super()._sample()

    async def _watch(self) -> None:
        overdue_s = 0
        while True:
            await asyncio.sleep(1)
            require(not self._early_at, "fewer-sets", f"the set at {self._early_at} s didn't wait")
            saved, limit = self._saved, None
            if saved is not None and self._is_store_reliable():
                is_noticed = self._lost_at is None or self._age_s(self._lost_at) < _INTERVAL_S
                if not is_noticed:
                    limit = "lost increment"
                elif self._is_due(saved):
                    limit = self._find_limit(saved)
                    self._world.happened["seconds waited"] += limit is None
            overdue_s = overdue_s + 1 if limit else 0
            require(overdue_s <= _SLACK_S, "bounded-wait", f"no set follows despite the {limit}")

    def _is_due(self, saved: _Saved) -> bool:
        is_old = self._age_s(saved.began_at) >= saved.took_s + _INTERVAL_S
        return is_old and self._history.times[-1] > saved.began_at + 1

    def _find_limit(self, saved: _Saved, early_s: float = 0, early_bytes: int = 0) -> str | None:
        """Returns the limit that the wait has reached, if any."""
        age_s, times = self._age_s(saved.began_at) + early_s, self._history.times
        set_bytes = sum(member.snapshot.size for member in saved.document.members)
        unsaved = times[bisect_left(times, max(saved.began_at + 1, self._rejecting[0])) :]
        is_rejected = unsaved and self._now() < self._rejecting[1]
        reached = {
            # Each request of the store may add a little to the duration that this life observes.
            "duration": age_s >= 10 * (saved.took_s - early_s / 2),
            "history": age_s * self._retain >= _HISTORY_S,
            "size": (self._read_tail(saved) + early_bytes) * self._retain >= set_bytes,
            "lag": is_rejected and self._age_s(unsaved[0]) >= _INTERVAL_S,
        }
        return next(filter(reached.get, reached), None)

    def _read_tail(self, saved: _Saved) -> int:
        destination = self._world.destination
        store = destination.open(destination.bucket.objects)
        while stored := store.get(increment_key(end := saved.tail_end)):
            increment = decode_increment(stored.content, end, saved.document.fingerprint)
            saved.tail_bytes += sum(map(backup_queue.size_of_record, increment.records))
            saved.tail_end = ChainPosition(end.chain, end.number + 1)
        return saved.tail_bytes

    def _is_store_reliable(self) -> bool:
        return not self._faults_end_at or self._age_s(self._faults_end_at) >= _RECOVERY_S

    def _age_s(self, time: float) -> float:
        return self._now() - time

    def _put_slowly(self, key: str, content: bytes, condition: Condition | None = None) -> str:
        if LOG_PREFIX in key and self._now() < self._rejecting[1]:
            raise ObjectStoreUnavailable("simulated: increments are rejected")
        if "packs/" in key and self._pack_delay_s:
            SimEvent().wait(self._pack_delay_s)
        if key.endswith("manifest.json"):
            self._uploaded_at = self._now()
        return self._put(key, content, condition)

    async def _reject_increments(self) -> None:
        seconds = self._dice.choice((5, 30))
        self._rejecting = self._now(), self._now() + seconds
        self._protected_at = max(self._protected_at, self._rejecting[1] + _INTERVAL_S)
        await asyncio.sleep(seconds + _INTERVAL_S)

    async def _lose_increment(self) -> None:
        if (saved := self._saved) is None or self._lost_at is not None:
            return
        self._read_tail(saved)
        start, bucket = saved.document.log, self._world.destination.bucket
        # The node must know that the increment was stored, so leave it one that came later.
        with suppress(IndexError):
            number = self._dice.choice(range(start.number, saved.tail_end.number - 1))
            bucket.delete(increment_key(ChainPosition(start.chain, number)))
            self._lost_at = self._now()


def run_seed(seed: int) -> WaitingSimulation:
    with TemporaryDirectory() as folder:
        simulation = WaitingSimulation(seed, Path(folder))
        simulation.run()
    return simulation
