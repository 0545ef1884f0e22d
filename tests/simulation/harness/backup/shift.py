"""What the operator does while a node is running."""

import asyncio
import shutil
from collections.abc import Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any
from unittest.mock import patch

from tests.simulation.harness.backup.bank import ACCOUNTS, Account
from tests.simulation.harness.backup.catalog import find_marks
from tests.simulation.harness.backup.history import History, require
from tests.simulation.harness.backup.node_process import NodeProcess
from tests.simulation.harness.backup.power import Power
from tests.simulation.harness.environment.object_store import BucketFaults

from perdure import App
from perdure.core.errors import PerdureError
from perdure.node.snapshots.formats.increment_format import LOG_PREFIX
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.set_taker import SetTaker

if TYPE_CHECKING:
    from tests.simulation.harness.backup.operator import OperatorSimulation

_take = SetTaker.take


class Shift:
    """Runs a node once, on a copy of ``disk``."""

    def __init__(self, world: "OperatorSimulation", disk: Path) -> None:
        self.process = NodeProcess(world.dice, world.destination, History(), world.time)
        if world.dice.random() < 0.8:
            self.process.avoid_threads()
        self.has_started = False
        self._world = world
        self._dice, self._retention = world.dice, world.retention
        self._disk = shutil.copytree(disk, world.new_folder())
        self._power = Power(self._disk, world.dice)
        self._power_lost = self.process.loop.create_future()
        self._marks: set[str] = set()
        self._accidents = world.accident_count

    def run(self, *, is_clone: bool = False) -> Path:
        """Returns the disk that the node leaves behind."""
        dice, world = self._dice, self._world
        actions = [self._work] * 4 + [self._take_set, self._copy_disk] * 2
        actions += [getattr(self, f"_{habit}") for habit in world.habits] * 2
        with (
            self.process.running(),
            self._power.watching(),
            patch.object(SetTaker, "take", lambda *each: self._take_and_check(*each)),
        ):
            self._do(self._start)
            for action in dice.choices(actions, k=dice.choice((0, 3, 6, 9))):
                self._do(action)
                self._do(lambda: asyncio.sleep(dice.choice((0, 0.1, 1.2, 3)) * dice.random()))
                if world.has_clones and not is_clone and dice.random() < 0.1:
                    self._run_clone()
            if dice.random() < 0.6:
                self._do(self._settle)
            self._do(dice.choice((self._stop, self._work, self._lose_power)))
        world.time = self.process.loop.time() + 1
        return self._disk

    def _do(self, action: Callable[[], Coroutine[Any, Any, None]]) -> None:
        loop = self.process.loop
        task = loop.create_task(action())
        first = asyncio.wait((task, self._power_lost), timeout=900, return_when="FIRST_COMPLETED")
        loop.run_until_complete(first)
        self._world.raise_violation()
        if not self._power_lost.done():
            task.result()

    def _run_clone(self) -> None:
        """Suspends this node, even in the middle of a request, while a copy of it runs."""
        world, process = self._world, self.process
        world.note("clones")
        world.time, world.is_owner = process.loop.time(), False
        world.shelf.append(world.run_node(self._power.copy_disk(world.new_folder()), is_clone=True))
        world.deliver_late_writes()
        process.loop._now = world.time
        world.destination.bucket.now_ms = process.clock.now_ms

    async def _start(self) -> None:
        await self.process.start(self._world.config_for(self._disk), App(Account))
        self.has_started = True
        self._scheduler = self.process.components.snapshots.scheduler

    async def _stop(self) -> None:
        self._world.note("stop")
        await self.process.stop()

    async def _lose_power(self) -> None:
        def fail() -> None:
            if not self._power_lost.done() and self._dice.random() < 0.2:
                self._world.note("power losses")
                self._disk = self._power.copy_disk(self._world.new_folder())
                self.process.store.faults = BucketFaults(lost_request=1)
                self._power_lost.set_result(None)

        self._power.before_sync = fail
        if self.process.can_block and self._dice.random() < 0.5:
            self.process.store.hang_writes(LOG_PREFIX)
        while True:
            await self._work()
            await asyncio.sleep(self._dice.random())

    async def _work(self, mark: str = "") -> None:
        account = ACCOUNTS[0] if mark else self._dice.choice(ACCOUNTS)
        mark = mark or self._world.new_name("work")
        await self.process.client.call(Account(account).book, f"<{mark}>")
        self._world.note("writes", mark)
        self._marks.add(mark)

    async def _copy_disk(self) -> None:
        self._world.shelf.append(self._power.copy_disk(self._world.new_folder()))
        self._world.note("disk copies", self._world.shelf[-1].name)
        await self._work()

    async def _take_set(self) -> bool:
        with suppress(PerdureError):
            await self._scheduler.create()
            return True
        return False

    async def _take_and_check(self, taker: SetTaker, reason: str) -> SnapshotSet:
        world, marks = self._world, set(self._marks)
        accidents = world.accident_count
        self._retention.is_scheduled_set_due = not self._is_early_request(reason)
        try:
            document = await _take(taker, reason)
        finally:
            self._retention.is_scheduled_set_due = True
        # No node can notice what happens between its check and its report.
        if accidents == world.accident_count:
            world.happened["saved"] += 1
            entry = self._retention.catalog.entries.get(document.name)
            with world.keeping_violation():
                require(entry, "saved", f"{document.name} can't be restored")
                require(marks <= entry.points[0].marks, "saved", f"{document.name} lacks work")
        return document

    def _is_early_request(self, reason: str) -> bool:
        """Only the longest interval is certain not to have passed, and nothing else must be due."""
        world = self._world
        snapshots = world.config_for(self._disk).snapshots
        is_quiet = (snapshots.interval_ms, snapshots.records) == (900_000, 100_000)
        is_recent = world.time < 800 and not world.accident_count
        return reason == "requested" and is_quiet and is_recent

    async def _settle(self) -> None:
        """Checks that the rightful owner of the destination can back up, whatever came before."""
        self.process.store.faults = BucketFaults()
        self._world.deliver_late_writes()
        await asyncio.sleep(4)
        await self._check_history()
        if self._world.is_owner:
            is_saved = await self._take_set() or await self._take_set()
            require(is_saved, "owner-backs-up", str(self._scheduler.statistics().last_failure))
        if self._retention.erasing:
            await self._await_erasure(5)

    async def _check_history(self) -> None:
        """Checks that a backup that is reported as complete has this node's work, and no other."""
        world, client = self._world, self.process.client
        entries = [entry for name in ACCOUNTS for entry in await client.call(Account(name).read)]
        await asyncio.sleep(2.5)
        if self.process.backup.statistics().lag_ms or self._accidents != world.accident_count:
            return
        catalog, own = self._retention.catalog, find_marks(map(str.encode, entries))
        saved = entry.marks if (entry := catalog.entries.get(catalog.names[0])) else None
        require(saved == own, "one-history", f"the backup has {saved}, and the node {own}")
        world.happened["histories compared"] += 1

    async def _pin(self) -> None:
        pinned, names = self._retention.pinned, list(self._retention.catalog.entries)
        if not names:
            return
        name = self._dice.choice((names[0], self._dice.choice(names)))
        with suppress(PerdureError):
            if name in pinned:
                pinned.remove(name)
                await self._scheduler.pins.unpin(name)
                self._world.note("unpins", name)
            else:
                await self._scheduler.pins.pin(name)
                pinned.add(name)
                self._world.note("pins", name)

    async def _erase(self) -> None:
        world, client = self._world, self.process.client
        if not world.erasures_left:
            return
        world.erasures_left -= 1
        secret = world.new_name("secret")
        await client.call(Account(secret).book, f"<{secret}>")
        if self._dice.random() < 0.5:
            await self._take_set()
        world.note("erasures requested", secret)
        self._retention.erasing.add(secret)
        await client.erase(objects=[Account(secret)], compact=True)
        await self._work(f"erased-{secret}")  # This shows which backups inherit the erasure.
        await self._await_erasure(self._dice.choice((1, 20, 20, 20)))

    async def _await_erasure(self, attempts: int) -> None:
        client, destination = self.process.client, self._world.destination
        for _ in range(attempts):
            await asyncio.sleep(2)
            if not await client.pending_erasure():
                break
        else:
            return
        marks = await client.call(Account(ACCOUNTS[0]).read)
        for secret in sorted(self._retention.erasing):
            if f"<erased-{secret}>" in marks:
                found = destination.search(f"<{secret}>") - destination.late
                require(not found, "erasure", f"{secret} is still in {found}")
                self._retention.erasing.remove(secret)
                self._world.note("erasures", secret)

    async def _lose_objects(self) -> None:
        # Only a node that has found its generation can put back the documents that lead to it.
        if self.process.components.snapshots._store.known is not None:
            self._world.lose_objects()

    async def _disturb_store(self) -> None:
        store, dice = self.process.store, self._dice
        store.faults = dice.choice((BucketFaults(lost_request=1), BucketFaults.draw(dice)))
        self._world.note("store faults", store.faults)
        self.process.loop.call_later(dice.choice((1, 5)), setattr, store, "faults", BucketFaults())
