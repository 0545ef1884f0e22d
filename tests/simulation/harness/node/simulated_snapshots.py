"""Simulates several processes that upload snapshots at once, over an unreliable object store.

Each process believes that it leads the partition. It takes snapshots at later and later LSNs,
publishes them, and deletes leftovers of others. Any process may die between two requests, or pause
for days. Snapshots are incremental from some LSN on, and share rows. Every write to the bucket is
checked: ``latest.json`` only moves forward and names only complete snapshots, and no named object
is deleted (I-25). At the end, without faults, a new snapshot can be taken and read back, and only
named objects are left.
"""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass, field

import msgspec
from tests.simulation.harness.environment.loop import SimLoop
from tests.simulation.harness.environment.object_store import (
    BucketFaults,
    SimBucket,
    SimObjectStore,
)
from tests.simulation.harness.environment.ports import SimClock, SimEntropy, SimExecutor
from tests.simulation.harness.environment.table_backup import (
    SMALL_CHUNKS,
    SimImage,
    image_of,
    rows_of,
)
from tests.support.whole_file_snapshots import RepositoryOfAnyRelease

from perdure.core.errors import PerdureError, SnapshotsUnavailable
from perdure.core.limits import SNAPSHOT_ORPHAN_MS
from perdure.engine.commands.apply_version import INCREMENTAL_SNAPSHOTS
from perdure.engine.tables.meta import META_KEY, STORE_FORMAT_VERSION, Meta
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.snapshot_files import SnapshotOwner
from perdure.node.snapshots.formats.snapshot_format import (
    Latest,
    latest_key,
    pack_key,
    parse_pack_key,
    parse_snapshot_key,
)
from perdure.node.snapshots.policy import Published
from perdure.node.snapshots.sets.repository import RepositoryPorts, SnapshotRepository

PARTITION = 3
OWNER = SnapshotOwner(fingerprint="f" * 32, cluster="sim", partition_count=8, software="sim")
KEY = latest_key(PARTITION)


class Violation(AssertionError):
    """The bucket is inconsistent."""


@dataclass
class SimulatedSnapshots:
    """The bucket and the uploading processes of one seed."""

    seed: int
    ignores_conditions: bool = False
    happened: Counter[str] = field(default_factory=Counter[str])
    lsn: int = 0

    async def run(self, loop: SimLoop) -> None:
        self.dice = random.Random(self.seed)
        self.clock = SimClock(loop)
        self.bucket = SimBucket(
            ignores_conditions=self.ignores_conditions,
            now_ms=self.clock.now_ms,
            on_change=self._check,
        )
        self.latest: Latest | None = None
        self.needed_packs: set[str] = set()
        self.upgrade_lsn = self.dice.choice((0, 0, 8))
        retain = self.dice.choice((1, 2, 3))
        uploaders = [
            asyncio.ensure_future(self._upload_often(self._repository(retain)))
            for _ in range(self.dice.randint(2, 4))
        ]
        for uploader in uploaders:
            if self.dice.random() < 0.4:
                await asyncio.sleep(self.dice.random() * 3)
                uploader.cancel()
                self.happened["died"] += 1
        await asyncio.gather(*uploaders, return_exceptions=True)
        for uploader in uploaders:
            if not uploader.cancelled() and (failure := uploader.exception()) is not None:
                raise failure
        await self._heal(retain)

    def _repository(self, retain: int, *, is_calm: bool = False) -> SnapshotRepository:
        dice = random.Random(self.dice.getrandbits(64))
        faults = BucketFaults() if is_calm else BucketFaults.draw(dice)
        ports = RepositoryPorts(
            store=SimObjectStore(self.bucket, dice, faults),
            threads=SimExecutor(dice, delay_ms_max=self.dice.choice((1, 50, 800))),
            clock=self.clock,
            entropy=SimEntropy(dice),
            sizes=SMALL_CHUNKS,
        )
        return RepositoryOfAnyRelease(ports, OWNER, retain)

    def _image(self) -> SimImage:
        if self.dice.random() < 0.8:
            self.lsn += self.dice.randint(1, 5)
        lsn = max(self.lsn - self.dice.choice((0, 0, 3)), 1)  # some processes are behind
        version = INCREMENTAL_SNAPSHOTS - (lsn < self.upgrade_lsn)
        fingerprint = bytes.fromhex(OWNER.fingerprint)
        meta = Meta(
            STORE_FORMAT_VERSION, fingerprint, PARTITION, lsn, lsn // 7, 0, apply_version=version
        )
        # Rows change at different rates, and return to earlier values.
        rows = {
            b"\x01%d" % number: b"%064d" % (lsn // (1 + number) % 2)
            for number in range(self.dice.randint(0, 20))
        }
        return image_of({META_KEY: msgspec.msgpack.encode(meta), **rows})

    async def _upload_often(self, repository: SnapshotRepository) -> None:
        for _ in range(self.dice.randint(1, 5)):
            await asyncio.sleep(self.dice.random())
            try:
                await self._upload(repository)
                if self.dice.random() < 0.3:
                    await asyncio.sleep(self.dice.choice((0, 2 * SNAPSHOT_ORPHAN_MS / 1000)))
                    self.happened["collected"] += await repository.collect(PARTITION)
            except SnapshotsUnavailable:
                self.happened["outdated"] += 1
            except PerdureError:
                self.happened["failed"] += 1

    async def _upload(self, repository: SnapshotRepository) -> None:
        uploaded = await repository.upload(self._image())
        self.happened["shared"] += uploaded.base is not None
        await asyncio.sleep(self.dice.choice((0, 0, 0, 2 * SNAPSHOT_ORPHAN_MS / 1000)))
        outcome = await repository.publish(PARTITION, uploaded)
        self.happened[type(outcome).__name__] += 1
        if isinstance(outcome, Published):
            await asyncio.sleep(self.dice.choice((0, 1)))
            for evicted in outcome.evicted:
                await repository.delete(PARTITION, evicted)
            await repository.prune_packs(PARTITION)

    async def _heal(self, retain: int) -> None:
        await asyncio.sleep(5)  # jobs of cancelled uploaders still run
        self._land_writes()
        repository = self._repository(retain, is_calm=True)
        self.lsn += 10
        image = self._image()
        uploaded = await repository.upload(image)
        outcome = await repository.publish(PARTITION, uploaded)
        latest = await repository.latest(PARTITION)
        if latest is None or latest.newest_lsn < image.meta.applied_lsn:
            raise Violation(f"all is calm and {uploaded.snapshot.lsn} was not published: {outcome}")
        store = SimObjectStore(self.bucket, random.Random(1))
        for retained in latest.retained:
            manifest = snapshot_files.read_manifest(store, PARTITION, retained, OWNER.fingerprint)
            rows = rows_of(snapshot_files.get_image(store, manifest))
            if msgspec.msgpack.decode(rows[META_KEY], type=Meta).applied_lsn != retained.lsn:
                raise Violation(f"the snapshot at {retained.lsn} is of another LSN")
        await asyncio.sleep(2 * SNAPSHOT_ORPHAN_MS / 1000)
        self.happened["collected"] += await repository.collect(PARTITION)
        named = {item.id for item in latest.retained}
        for key in self.bucket.objects:
            found = parse_snapshot_key(key)
            is_unused_pack = parse_pack_key(key) is not None and key not in self.needed_packs
            if is_unused_pack or (found is not None and found[1] not in named):
                raise Violation(f"{key} is left behind")

    def _land_writes(self) -> None:
        while self.bucket.waiting:
            self.bucket.waiting.pop(0)()

    def _check(self, key: str) -> None:
        if key == KEY:
            self._check_latest()
        elif key in self.needed_packs and key not in self.bucket.objects:
            raise Violation(f"{key} is needed and was deleted")
        elif (found := parse_snapshot_key(key)) is not None and key not in self.bucket.objects:
            named = self.latest.retained if self.latest is not None else ()
            if any(item.id == found[1] for item in named):
                raise Violation(f"{key} is named and was deleted")

    def _check_latest(self) -> None:
        before = self.latest
        latest = snapshot_files.decode_latest(
            self.bucket.objects[KEY][0], PARTITION, OWNER.fingerprint
        )
        if before is not None and (
            latest.version != before.version + 1 or latest.newest_lsn <= before.newest_lsn
        ):
            raise Violation(f"latest.json went from {before} to {latest}")
        store = SimObjectStore(self.bucket, random.Random(1))
        self.needed_packs = set()
        for retained in latest.retained:
            manifest = snapshot_files.read_manifest(store, PARTITION, retained, OWNER.fingerprint)
            self.needed_packs |= {pack_key(PARTITION, pack.name) for pack in manifest.packs}
            try:
                rows_of(snapshot_files.get_image(store, manifest))
            except PerdureError as error:  # the uploader would treat it as an error of the store
                raise Violation(f"a published snapshot is incomplete: {error}") from error
        self.latest = latest
