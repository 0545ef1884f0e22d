"""What clients, an operator and the object store do during one run of the node."""

import asyncio
import json
from bisect import bisect_left
from collections.abc import Awaitable, Callable
from contextlib import suppress
from math import inf
from typing import TYPE_CHECKING

from tests.simulation.harness.backup.bank import ACCOUNTS, Account, check_ledger
from tests.simulation.harness.backup.drills import Sample
from tests.simulation.harness.backup.history import require
from tests.simulation.harness.backup.node_process import NodeProcess
from tests.simulation.harness.environment.object_store import BucketFaults

from perdure.core.errors import PerdureError
from perdure.core.task_set import cancel_and_wait
from perdure.node.config.model import Config
from perdure.node.snapshots.continuous import backup_queue
from perdure.node.snapshots.formats.increment_format import LOG_PREFIX

if TYPE_CHECKING:
    from tests.simulation.harness.backup.simulation import BackupSimulation

# The time allowed for the first set of a chain, and for recovering from a fault of the store.
_SET_S, _RECOVERY_S = 4, 40
_JSON = {"content-type": "application/json"}


class Life:
    """Runs the node once, and collects samples of the bucket for restore drills."""

    def __init__(self, world: "BackupSimulation", config: Config) -> None:
        self.process = NodeProcess(world.dice, world.destination, world.history, world.time)
        self.samples: list[Sample] = []
        self._world = world
        self._config = config
        self._dice, self._history = world.dice, world.history
        self._now = self.process.loop.time
        self._interval_s = (config.snapshots.log_interval_ms or inf) / 1000
        self._protected_at = inf
        self._faults_end_at = 0.0

    async def run_with_faults(self, *, is_stopped: bool) -> None:
        dice = self._dice
        await self._start()
        seconds = dice.choice((0.3, 8, 15, 15, 80)) * dice.uniform(0.5, 1)
        optional = [
            (self._rotate_key, 2),
            (self._take_set, 1),
            (self._erase, 0.7),
            (self._disturb_store, 2),
        ]
        actions = [(self._transfer, min(7, seconds * 10)), (self._sample, 1)]
        actions += [each for each in optional if dice.random() < 0.55]
        tasks = [asyncio.create_task(self._repeat(act, seconds / count)) for act, count in actions]
        done, _ = await asyncio.wait(tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
        for task in done:
            task.result()
        await cancel_and_wait(*tasks)
        if not is_stopped and dice.random() < 0.6:
            await self._begin_write()
        await (self._stop() if is_stopped else self._sample())

    async def _begin_write(self) -> None:
        """Returns while an increment or a set's document is on its way to the store."""
        store, text = self.process.store, self._dice.choice((LOG_PREFIX, LOG_PREFIX, "sets/"))
        store.hang_writes(text)
        self._protected_at = inf
        await self._transfer()
        task = asyncio.create_task(self._take_set()) if self._dice.random() < 0.5 else None
        await asyncio.sleep(self._dice.uniform(1, 3))
        self._world.happened["killed during a write"] += bool(store.in_flight)
        await cancel_and_wait(*filter(None, [task]))

    async def run_to_completion(self) -> None:
        """Lets all work finish without faults, and checks the ledger and the idle node."""
        world = self._world
        await self._start()
        await asyncio.sleep(35)  # Timers are late if the clock was set back.
        if world.erasing is not None:
            async with asyncio.timeout(300):
                await self._erase()
        transfers = (name for name in self._history.acknowledged if name.startswith("transfer"))
        await check_ledger(self.process.client, transfers)
        await asyncio.sleep(20)
        await self._check_idle()
        for secret in world.erased:  # By now, even the increments that arrived late must be gone.
            found = {key for key in world.destination.search(secret) if LOG_PREFIX in key}
            require(not found, "erasure", f"{secret} has returned in {found}")
        await self._stop()

    def on_overflow(self) -> None:
        self._world.happened["overflows"] += 1
        self._protected_at = max(self._protected_at, self._now() + _SET_S)

    async def _start(self) -> None:
        await self.process.start(self._config, self._world.bank.app)
        self._started_at = self._now()
        self._protected_at = self._started_at + _SET_S

    async def _stop(self) -> None:
        began = self._now()
        await self.process.stop()
        timeout_s = self._config.shutdown_timeout_ms / 1000
        require(self._now() - began < timeout_s + 15, "never-waits", "the store delayed the stop")
        is_quiet = self._history.times[-1] < began + 1
        require(is_quiet, "clean-stop", "invocations kept running without an ingress")
        await self._sample()
        if self.process.backup is not None and self._faults_end_at < began + timeout_s / 2:
            self.samples[-1].promised["clean-stop"] = self._history.present

    async def _check_idle(self) -> None:
        store = self.process.store
        objects, requested = dict(store.bucket.objects), store.requested
        requested.clear()
        await asyncio.sleep(10)
        if self._config.snapshots.interval_ms == 10_000:  # One check of the newest set is due.
            requested = [key for key in requested if LOG_PREFIX in key or requested.count(key) > 1]
        require(not requested, "idle-is-free", f"an idle node requested {requested}")
        require(store.bucket.objects == objects, "idle-is-free", "an idle node changed the store")

    async def _repeat(self, action: Callable[[], Awaitable[None]], pause_s: float) -> None:
        while True:
            await asyncio.sleep(self._dice.expovariate(1 / pause_s))
            await action()

    async def _sample(self) -> None:
        now, backup, times = self._now(), self.process.backup, self._history.times
        promised, claimed = {}, ()
        if backup is not None:
            claimed = tuple(backup._queue.restorable.lsns.values())
            if now >= self._protected_at:
                promised["bounded-loss"] = bisect_left(times, now - self._interval_s - 1) - 1
            lag_s = backup.statistics().lag_ms / 1000
            if not lag_s:
                promised["honest-status"] = self._history.present
            elif (reported := now - lag_s - 0.01) > self._started_at:
                promised["honest-status"] = bisect_left(times, reported) - 1
        self.samples.append(Sample(now, dict(self.process.store.bucket.objects), promised, claimed))

    async def _transfer(self) -> None:
        dice, name, began = self._dice, self._world.new_name("transfer"), self._now()
        arguments = name, *dice.sample(ACCOUNTS, 2), dice.choice((0.01, 0.5, 2.0))
        await self.process.client.send(self._world.bank.transfer, *arguments)
        self._history.acknowledge(name)
        require(self._now() - began < 0.5, "never-waits", f"{name} was delayed")
        self._check_resources()

    def _check_resources(self) -> None:
        runtime = self.process.components.runtime
        # The log is trimmed up to the flushed tables, so it waits for nothing else.
        lsns = runtime._recovery.durable_lsns
        is_trimmed = all(
            lsns[number] >= self._lsn_before(number, 3) for number in range(len(runtime.partitions))
        )
        require(is_trimmed, "never-waits", "the log is being retained")
        if (backup := self.process.backup) is not None:
            limit = backup_queue.INCREMENTS_WAITING_BYTES_MAX + backup_queue.INCREMENT_BYTES
            waiting = backup._queue.waiting_bytes
            require(waiting <= limit, "never-waits", f"{waiting} bytes are queued")

    def _lsn_before(self, partition: int, seconds: float) -> int:
        time, history = self._now() - seconds, self._history
        if time <= self._started_at:
            return 0
        return history.states[bisect_left(history.times, time) - 1].lsns[partition]

    async def _rotate_key(self) -> None:
        admin, path = self.process.admin, "/perdure/keys"
        old_keys = json.loads(await admin.request("GET", path, b"", {}))["keys"]
        body = json.dumps({"name": self._world.new_name("key"), "rights": ["look"]}).encode()
        await admin.request("POST", path, body, _JSON)
        for key in old_keys:
            await admin.request("DELETE", f"{path}/{key['name']}", b"", {})

    async def _take_set(self) -> None:
        with suppress(PerdureError):
            await self.process.components.snapshots.scheduler.create()

    async def _erase(self) -> None:
        """Stores a secret and erases it, or continues an earlier life's erasure."""
        world, client = self._world, self.process.client
        if (secret := world.erasing) is None:
            secret = world.erasing = world.new_name("secret")
            await client.call(Account(secret).book, f"<{secret}>")
            await asyncio.sleep(self._dice.choice((0, 1.5)))
        if secret not in self._history.acknowledged:
            await client.erase(objects=[Account(secret)], compact=True)
            self._history.acknowledge(secret)
        while await client.pending_erasure():  # noqa: ASYNC110 - operators poll too
            await asyncio.sleep(1)
        found = world.destination.search(f"<{secret}>") - world.destination.late
        require(not found, "erasure", f"{secret} is still in {found}")
        world.erased.append(f"<{secret}>")
        world.erasing = None
        world.happened["erasures"] += 1

    async def _disturb_store(self) -> None:
        dice, store = self._dice, self.process.store
        seconds = dice.choice((1, 4, 10, 25, 100))
        end = self._faults_end_at = self._now() + seconds
        self._protected_at = end + _RECOVERY_S
        if dice.random() < 0.5:
            store.hang = dice.choice(("", LOG_PREFIX, "/0000", "sets/", "packs/")), end
        else:
            outages = BucketFaults(lost_request=1), BucketFaults(late=0.7)
            store.faults = dice.choice((*outages, BucketFaults.draw(dice), BucketFaults.draw(dice)))
            self.process.loop.call_at(end, setattr, store, "faults", BucketFaults())
        await asyncio.sleep(seconds)
