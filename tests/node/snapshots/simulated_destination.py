"""A simulated bucket to which tests upload one partition's rows."""

import random

import msgspec
from tests.simulation.harness.environment.loop import run
from tests.simulation.harness.environment.object_store import SimBucket, SimObjectStore
from tests.simulation.harness.environment.ports import SimClock, SimEntropy, SimExecutor
from tests.simulation.harness.environment.table_backup import image_of, rows_of
from tests.support.whole_file_snapshots import RepositoryOfAnyRelease

from perdure.engine.commands.apply_version import INCREMENTAL_SNAPSHOTS
from perdure.engine.tables.meta import META_KEY, STORE_FORMAT_VERSION, Meta
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.row_chunks import ChunkSizes
from perdure.node.snapshots.formats.snapshot_format import (
    Retained,
    SetMember,
    SnapshotSet,
    pack_key,
    packs_prefix,
)
from perdure.node.snapshots.sets.repository import RepositoryPorts, Upload
from perdure.storage.encrypted_store import SealedStore

FINGERPRINT = "0f" * 16
OWNER = snapshot_files.SnapshotOwner(
    fingerprint=FINGERPRINT, cluster="c", partition_count=1, software="1"
)
SIZES = ChunkSizes(chunk_bytes_min=2_048, pack_bytes=64 * 1_024)


def random_rows(row_count: int, seed: int = 1) -> dict[bytes, bytes]:
    dice = random.Random(seed)
    return {b"\x01%08d" % (number * 10): dice.randbytes(200) for number in range(row_count)}


def with_meta(rows: dict[bytes, bytes], lsn: int, version: int = INCREMENTAL_SNAPSHOTS):
    meta = Meta(
        STORE_FORMAT_VERSION, bytes.fromhex(FINGERPRINT), 0, lsn, 1, 0, apply_version=version
    )
    return {META_KEY: msgspec.msgpack.encode(meta), **rows}


class Destination:
    """A simulated bucket. Each operation runs to its end in a new process."""

    def __init__(self) -> None:
        self.bucket = SimBucket()
        self.dice = random.Random(1)
        self.use_keys()

    def use_keys(self, *keys: bytes) -> None:
        inner = SimObjectStore(self.bucket, self.dice)
        self.store = SealedStore(inner, keys, SimEntropy(self.dice))

    def call(self, operation):
        async def main(loop):
            ports = RepositoryPorts(
                store=self.store,
                threads=SimExecutor(self.dice, delay_ms_max=1),
                clock=SimClock(loop),
                entropy=SimEntropy(self.dice),
                key_id=self.store.key_id,
                sizes=SIZES,
            )
            results.append(await operation(RepositoryOfAnyRelease(ports, OWNER, retain=1)))

        results = []
        run(1, main)
        return results[0]

    def upload(self, rows: dict[bytes, bytes], lsn: int, version=INCREMENTAL_SNAPSHOTS) -> Upload:
        image = image_of(with_meta(rows, lsn, version))
        return self.call(lambda repository: repository.upload(image))

    def publish(self, upload: Upload) -> Retained:
        self.call(lambda repository: repository.publish(0, upload))
        return upload.snapshot

    def take(self, rows: dict[bytes, bytes], lsn: int, version=INCREMENTAL_SNAPSHOTS) -> Retained:
        return self.publish(self.upload(rows, lsn, version))

    def delete(self, snapshot: Retained) -> None:
        self.call(lambda repository: repository.delete(0, snapshot))

    def prune(self) -> None:
        self.call(lambda repository: repository.prune_packs(0))

    def manifest(self, snapshot: Retained):
        return snapshot_files.read_manifest(self.store, 0, snapshot, FINGERPRINT)

    def read(self, snapshot: Retained) -> dict[bytes, bytes]:
        rows = rows_of(snapshot_files.get_image(self.store, self.manifest(snapshot)))
        del rows[META_KEY]
        return rows

    def packs(self) -> dict[str, int]:
        return {item.key: item.size for item in self.store.list(packs_prefix(0))}

    def packs_of(self, snapshot: Retained) -> set[str]:
        return {pack_key(0, pack.name) for pack in self.manifest(snapshot).packs}


def set_of(member: Retained) -> SnapshotSet:
    return SnapshotSet(
        fingerprint=FINGERPRINT,
        id=member.id[:16],
        cluster="c",
        created_ms=member.lsn,
        software="1",
        members=(SetMember(0, member),),
        registry=b"",
    )
