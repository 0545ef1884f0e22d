"""A copy of the registers on a node's disk: what it becomes, and what is refused before anything
is written."""

import asyncio
import socket
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.raft.configuration import QUORUM_KEY, Quorum, decode_quorums
from perdure.cluster.metadata.raft.member_storage import (
    draw_storages,
    provision,
    read_base,
    read_identity,
)
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.raft.state_machine import RegisterMap
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.membership import (
    Addresses,
    ClusterMeta,
    MemberState,
    NodeMeta,
)
from perdure.core import failpoint
from perdure.core.clock import SystemClock
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import (
    DataDirectoryDamaged,
    DataDirectoryForeign,
    DataDirectoryLocked,
    InvalidConfiguration,
    MembershipRefused,
    MetadataNotEmpty,
    MetadataRegressed,
    PerdureError,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.bootstrap.metadata_restore import Backup, check_metadata_location, restore_to_node
from perdure.node.bootstrap.quorum_file import read_quorums
from perdure.node.config.model import Config
from perdure.storage.data_directory import MEMBER_FOLDER, Marker, lock_folder, write_marker
from perdure.storage.disk import FolderLock, OsDisk
from perdure.storage.lmdb_store import LmdbStore

FINGERPRINT = "ab" * 16
NAMES = ("n1", "n2", "n3")
GENERATION = 4
EPOCH = 5


class Crash(BaseException):
    """Stands for a crash of the process."""


def make_config(base: Path, free_port: int = 1) -> Config:
    members = tuple((name, f"127.0.0.1:{free_port}") for name in NAMES)
    config = Config()
    cluster = replace(config.cluster, members=members)
    return replace(config, base_dir=base, node_name="n2", cluster_name="shop", cluster=cluster)


def make_disk(base: Path, generation: int = GENERATION, fingerprint: str = FINGERPRINT) -> OsDisk:
    """Creates the data directory of n2, which has started ``generation`` times."""
    folder = base / "n2"
    folder.mkdir(exist_ok=True)
    disk = OsDisk(folder)
    marker = Marker(
        format=1,
        cluster="shop",
        fingerprint=fingerprint,
        node_id=2,
        node="n2",
        storage_uuid=f"{2:032x}",
        generation=generation,
    )
    write_marker(disk, marker)
    return disk


def make_member(disk: OsDisk) -> None:
    """Creates the storage of a metadata member."""
    disk.make_folder(MEMBER_FOLDER)
    storages = draw_storages((1, 2, 3), SystemEntropy())
    identity = MemberIdentity(FINGERPRINT, 2, storages)
    provision(OsDisk(disk.root / MEMBER_FOLDER), identity, SystemEntropy())


def make_backup() -> Backup:
    cluster = ClusterMeta(1, "shop", FINGERPRINT, 8, 2, 3)
    registers = {
        "cluster": Versioned(1, msgspec.msgpack.encode(cluster)),
        "p/0": Versioned(
            17, msgspec.msgpack.encode(msgspec.structs.replace(segment_chain.empty(), epoch=EPOCH))
        ),
    }
    for number, name in enumerate(NAMES, start=1):
        node = NodeMeta(
            name=name,
            generation=GENERATION,
            incarnation=9,
            storage_uuid=f"{number:032x}",
            addresses=Addresses(fabric="127.0.0.1:1"),
            metadata=MemberState.STANDBY if name == "n3" else MemberState.VOTER,
        )
        registers[f"nodes/{number}"] = Versioned(10 + number, msgspec.msgpack.encode(node))
    return Backup(FINGERPRINT, registers)


def restore(config: Config, backup: Backup, *, is_replacing: bool = False) -> Quorum:
    return restore_to_node(
        config, backup, SystemClock(), SystemEntropy(), is_replacing=is_replacing
    )


def files_of(disk: OsDisk) -> dict[str, bytes]:
    """Returns the contents of all files except locks."""
    locks = ("LOCK", "lock.mdb")
    found = (path for path in disk.root.rglob("*") if path.is_file() and path.name not in locks)
    return {str(path.relative_to(disk.root)): path.read_bytes() for path in found}


def test_restored_node_is_only_member_and_versions_increase(tmp_path: Path) -> None:
    disk, backup = make_disk(tmp_path), make_backup()
    quorum = restore(make_config(tmp_path), backup)
    assert read_quorums(disk).current == quorum
    assert quorum.members == {"n2": "127.0.0.1:1"}
    assert quorum.disks == {1: f"{2:032x}"}
    member = OsDisk(disk.root / f"metadata-{quorum.number}")
    assert read_identity(member) == MemberIdentity(FINGERPRINT, 1, quorum.storages, quorum.number)
    base = read_base(member)
    assert base is not None
    state = RegisterMap()
    state.begin(base)
    found = state.registers
    assert decode_quorums(found.pop(QUORUM_KEY).value).current == quorum
    assert found.keys() == backup.registers.keys()
    # Log replicas may have seen later versions of this register than the backup has.
    partition = found.pop("p/0")
    assert partition.value == backup.registers["p/0"].value
    assert partition.version > backup.registers["p/0"].version + 1_000
    # Of the others only that of a former member has changed, and so has its version.
    assert found.pop("nodes/1").version == backup.registers["nodes/1"].version + 1
    assert found == {key: at for key, at in backup.registers.items() if key in found}


def test_second_restore_has_higher_quorum_number(tmp_path: Path) -> None:
    make_disk(tmp_path)
    config, backup = make_config(tmp_path), make_backup()
    first = restore(config, backup)
    with pytest.raises(MetadataNotEmpty, match="--replace"):
        restore(config, backup)
    second = restore(config, backup, is_replacing=True)
    assert second.number > first.number
    assert second.restored_at_ms > first.restored_at_ms


def test_crash_during_restore_changes_nothing(tmp_path: Path) -> None:
    disk = make_disk(tmp_path)
    config, backup = make_config(tmp_path), make_backup()

    def die() -> None:
        raise Crash

    failpoint.arm("metadata.restored", die)
    try:
        with pytest.raises(Crash):
            restore(config, backup)
    finally:
        failpoint.disarm_all()
    assert read_quorums(disk).current is None
    quorum = restore(config, backup)
    member = read_identity(OsDisk(disk.root / f"metadata-{quorum.number}"))
    assert member is not None
    assert member.storages == quorum.storages


def lack_registers(base: Path) -> Backup:
    make_disk(base)
    return Backup(FINGERPRINT, {"p/0": Versioned(1, b"")})


def belong_to_another_cluster(base: Path) -> Backup:
    make_disk(base, fingerprint="cd" * 16)
    return make_backup()


def have_started_since(base: Path) -> Backup:
    make_disk(base, generation=GENERATION + 2)
    return make_backup()


def have_followed_another_leader(base: Path) -> Backup:
    """The tables have applied a record of epoch 6."""
    disk, backup = make_disk(base), make_backup()
    disk.make_folder("partitions/0")
    store = PartitionStore(LmdbStore(disk.root / "partitions/0"), bytes.fromhex(FINGERPRINT), 0)
    store.applied_lsn, store.applied_epoch = 1, EPOCH + 1
    flush = store.freeze()
    flush.run()
    store.finish(flush)
    store.close()
    return backup


def be_unknown(base: Path) -> Backup:
    """The backup has no register for n2."""
    make_disk(base)
    backup = make_backup()
    del backup.registers["nodes/2"]
    return backup


def be_empty(base: Path) -> Backup:
    (base / "n2").mkdir()
    return make_backup()


def be_single(base: Path) -> Backup:
    """The node was never in a cluster."""
    asyncio.run(FileMetadata(make_disk(base)).cas("cluster", None, b""))
    return make_backup()


def hold_metadata(base: Path) -> Backup:
    make_member(make_disk(base))
    return make_backup()


@pytest.mark.parametrize(
    ("prepare", "error", "words"),
    [
        (lack_registers, DataDirectoryDamaged, "is missing the register"),
        (belong_to_another_cluster, DataDirectoryForeign, "choose another file"),
        (
            have_started_since,
            MetadataRegressed,
            "generation 6 of this node, but the metadata only records generation 4",
        ),
        (have_followed_another_leader, MetadataRegressed, "epoch 6 on this node, but 5"),
        (be_unknown, MetadataRegressed, "metadata has no such node"),
        (be_empty, DataDirectoryForeign, "never used by a node"),
        (be_single, DataDirectoryForeign, "single node"),
        (hold_metadata, MetadataNotEmpty, "start them: nothing is lost"),
    ],
)
def test_unsuitable_backup_is_rejected_and_changes_nothing(
    tmp_path: Path, prepare: Callable[[Path], Backup], error: type[PerdureError], words: str
) -> None:
    backup = prepare(tmp_path)
    disk = OsDisk(tmp_path / "n2")
    before = files_of(disk)
    with pytest.raises(error, match=words):
        restore(make_config(tmp_path), backup)
    assert files_of(disk) == before


def test_restore_requires_stopped_nodes(tmp_path: Path) -> None:
    disk, backup = make_disk(tmp_path), make_backup()
    make_member(disk)
    config = make_config(tmp_path)
    lock = lock_folder(disk.root)
    with pytest.raises(DataDirectoryLocked):
        restore(config, backup, is_replacing=True)
    lock.release()
    member = FolderLock(disk.root / MEMBER_FOLDER)
    assert member.try_acquire()
    with pytest.raises(MembershipRefused, match="wait for it to exit"):
        restore(config, backup, is_replacing=True)
    member.release()
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = other.getsockname()[1]
        with pytest.raises(MembershipRefused, match=f"running: n1 at 127.0.0.1:{port}, n3"):
            restore(make_config(tmp_path, port), backup, is_replacing=True)
    assert read_quorums(disk).current is None
    assert restore(config, backup, is_replacing=True).number > 1


def test_restore_requires_etcd_or_member_node(tmp_path: Path) -> None:
    config = make_config(tmp_path)
    check_metadata_location(config)
    with pytest.raises(InvalidConfiguration, match="lists n1, n2, n3"):
        check_metadata_location(replace(config, node_name="n4"))
    alone = replace(config, cluster=replace(config.cluster, members=()))
    with pytest.raises(InvalidConfiguration, match=r"etcd\.endpoints"):
        check_metadata_location(alone)
    check_metadata_location(replace(alone, etcd=replace(alone.etcd, endpoints=("127.0.0.1:2379",))))
