"""Tests the registers of a cluster that is formed from a set of snapshots."""

import asyncio
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from tests.support.snapshot_sets import OWNER, REGISTERS, add_member, make_set

from perdure.cluster.log.partition_register import partition_key
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol.membership import CLUSTER_FORMAT_VERSION, CLUSTER_KEY, ClusterMeta
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.cluster.protocol.trim_policy import DurabilityMode
from perdure.core.errors import InvalidConfiguration
from perdure.core.limits import TRIM_DELAY_MS, TRIM_NEW_REPLICA_MS
from perdure.node.config.model import Config, SnapshotsConfig, WorkerConfig
from perdure.node.registry import registry_store
from perdure.node.runtime.snapshot_setup import trim_policy
from perdure.node.snapshots.formats import snapshot_files
from perdure.node.snapshots.formats.saved_registers import registers_to_save
from perdure.node.snapshots.formats.snapshot_format import SnapshotSet
from perdure.node.snapshots.restore.restored_cluster import (
    RestoredFrom,
    read_origin,
    restored_registers,
)
from perdure.storage.data_directory import open_disk
from perdure.storage.object_store import DirectoryStore

OLD = "file:///old"
WANTED = ClusterMeta(
    format=CLUSTER_FORMAT_VERSION,
    name="new",
    fingerprint="ab" * 16,
    partition_count=99,
    replication=2,
    partition_replicas=3,
)


@pytest.fixture
def store(tmp_path: Path) -> DirectoryStore:
    return DirectoryStore(tmp_path / "bucket")


@pytest.fixture
def document(store: DirectoryStore, tmp_path: Path) -> SnapshotSet:
    snapshot_files.claim_prefix(store, OWNER)
    members = [add_member(store, tmp_path / f"env{n}", n, 5 + n) for n in range(3)]
    found = make_set(members)
    snapshot_files.put_set(store, found)
    return found


def test_installation_survives_several_restores(document: SnapshotSet) -> None:
    _, saved = registers_to_save(restored_registers(OLD, document, WANTED))
    later = replace(document, fingerprint=WANTED.fingerprint, registers=saved)
    stored = restored_registers(OLD, later, replace(WANTED, fingerprint="cd" * 16))[CLUSTER_KEY]
    cluster = msgspec.msgpack.decode(stored.value, type=ClusterMeta)
    assert cluster.installation == document.fingerprint != WANTED.fingerprint


def test_registers_come_from_set(document: SnapshotSet, tmp_path: Path) -> None:
    registers = restored_registers(OLD, document, WANTED)
    assert all(found.version == 1 for found in registers.values())
    cluster = msgspec.msgpack.decode(registers[CLUSTER_KEY].value, type=ClusterMeta)
    assert cluster == msgspec.structs.replace(
        WANTED, partition_count=3, first_fingerprint=document.fingerprint
    )
    assert registers[registry_store.KEY].value == document.registry
    assert registers["access"].value == REGISTERS["access"].value
    for member in document.members:
        raw = registers[partition_key(member.partition)].value
        meta = msgspec.msgpack.decode(raw, type=PartitionMeta)
        assert (meta.trim_lsn, meta.epoch, meta.chain) == (
            member.snapshot.lsn + 1,
            member.snapshot.epoch,
            (),
        )
        assert not meta.replicas.all_nodes

    async def read() -> tuple[RestoredFrom | None, RestoredFrom | None]:
        metadata = FileMetadata(open_disk(tmp_path))
        before = await read_origin(metadata)
        for key, found in registers.items():
            assert isinstance(await metadata.cas(key, None, found.value), Versioned)
        return before, await read_origin(metadata)

    before, origin = asyncio.run(read())
    assert before is None
    assert origin is not None
    assert origin.destination == OLD
    assert origin.document == msgspec.structs.replace(document, registry=b"", registers=None)


def _config(destination: str | None, mode: DurabilityMode | None, delay_ms: int | None) -> Config:
    return replace(
        Config(),
        snapshots=SnapshotsConfig(destination=destination),
        worker=WorkerConfig(durability_mode=mode, trim_delay_ms=delay_ms),
    )


@pytest.mark.parametrize(
    ("destination", "mode", "delay_ms", "trims_by", "after_ms"),
    [
        (None, None, None, DurabilityMode.REPLICAS, TRIM_NEW_REPLICA_MS),
        (OLD, None, None, DurabilityMode.BALANCED, TRIM_NEW_REPLICA_MS),
        (OLD, DurabilityMode.SNAPSHOT, None, DurabilityMode.SNAPSHOT, TRIM_DELAY_MS),
        (OLD, None, 60_000, DurabilityMode.BALANCED, 60_000),
        (OLD, DurabilityMode.REPLICAS, None, DurabilityMode.REPLICAS, TRIM_NEW_REPLICA_MS),
        (OLD, DurabilityMode.BOTH, 0, DurabilityMode.BOTH, TRIM_NEW_REPLICA_MS),
        (None, DurabilityMode.NONE, 0, DurabilityMode.NONE, TRIM_NEW_REPLICA_MS),
    ],
)
def test_trim_policy_from_configuration(
    destination: str | None,
    mode: DurabilityMode | None,
    delay_ms: int | None,
    trims_by: DurabilityMode,
    after_ms: int,
) -> None:
    policy = trim_policy(_config(destination, mode, delay_ms))
    assert (policy.mode, policy.delay_ms) == (trims_by, after_ms)


@pytest.mark.parametrize(
    "mode", [DurabilityMode.SNAPSHOT, DurabilityMode.BALANCED, DurabilityMode.BOTH]
)
def test_durability_mode_needs_destination(mode: DurabilityMode) -> None:
    with pytest.raises(InvalidConfiguration, match=mode.value):
        trim_policy(_config(None, mode, None))
