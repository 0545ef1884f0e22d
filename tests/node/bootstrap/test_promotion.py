"""Promotion of a single node: its plan, its checks, and the cluster's first registers."""

import asyncio
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.cluster.metadata.raft.member_storage import provision
from perdure.cluster.metadata.raft.peer_connection import MemberIdentity
from perdure.cluster.metadata.register_store import Versioned
from perdure.cluster.protocol import segment_chain
from perdure.cluster.protocol.log_types import Member, NodeId, Writer
from perdure.cluster.protocol.membership import CLUSTER_KEY, ClusterMeta, NodeMeta, node_key
from perdure.cluster.protocol.segment_chain import PartitionMeta
from perdure.core import failpoint
from perdure.core.entropy import SystemEntropy
from perdure.core.errors import (
    DataDirectoryDamaged,
    DataDirectoryForeign,
    DataDirectoryLocked,
    InvalidConfiguration,
)
from perdure.engine.tables.partition_store import PartitionStore
from perdure.node.bootstrap.node_identity import establish_identity
from perdure.node.bootstrap.promotion import (
    PromotionPlan,
    promote,
    promoted_registers,
    read_plan,
    undo,
)
from perdure.node.config.model import Config
from perdure.storage.data_directory import (
    MEMBER_FOLDER,
    PROMOTION_PLAN,
    check_not_clustered,
    check_promoted,
    lock_folder,
    open_disk,
)
from perdure.storage.disk import OsDisk
from perdure.storage.lmdb_store import LmdbStore

PARTITIONS = 2
MEMBERS = (("n1", "127.0.0.1:1"), ("n2", "127.0.0.1:2"), ("n3", "127.0.0.1:3"))
NAMES = ("localcluster", "n1")


class Crash(BaseException):
    """Stands for a crash of the process."""


def make_config(base: Path, members: tuple[tuple[str, str], ...] = MEMBERS) -> Config:
    config = Config()
    cluster = replace(config.cluster, members=members, replication=2, partition_replicas=3)
    return replace(
        config, base_dir=base, node_name=NAMES[1], cluster_name=NAMES[0], cluster=cluster
    )


def start_single(folder: Path) -> None:
    """Writes registers and marker like the start of a single node."""
    folder.mkdir(parents=True, exist_ok=True)
    disk = OsDisk(folder)
    asyncio.run(establish_identity(disk, FileMetadata(disk), SystemEntropy(), NAMES, PARTITIONS))


def make_single(folder: Path, applied: int) -> None:
    """Creates a stopped single node with two log segments, and tables up to ``applied``."""
    start_single(folder)
    disk = OsDisk(folder)

    async def lead() -> None:
        local = FileMetadata(disk)
        node = await local.get(node_key(NodeId(1)))
        assert node is not None
        known = msgspec.msgpack.decode(node.value, type=NodeMeta)
        member = Member(NodeId(1), bytes.fromhex(known.storage_uuid))
        for partition in range(PARTITIONS):
            meta = segment_chain.empty()
            for incarnation, tail in ((1, 0), (2, 10)):
                writer = Writer(NodeId(1), incarnation, incarnation)
                claimed = segment_chain.claim(meta, writer, "start")
                assert claimed.claim is not None
                extended = segment_chain.extend(claimed, claimed.claim, tail, (member,), 1)
                assert extended is not None
                meta = extended
            await local.cas(partition_key(partition), None, msgspec.msgpack.encode(meta))

    asyncio.run(lead())
    marker = asyncio.run(FileMetadata(disk).get(CLUSTER_KEY))
    assert marker is not None
    cluster = msgspec.msgpack.decode(marker.value, type=ClusterMeta)
    for partition in range(PARTITIONS):
        path = folder / "partitions" / str(partition)
        path.mkdir(parents=True)
        tables = PartitionStore(LmdbStore(path), bytes.fromhex(cluster.fingerprint), partition)
        tables.applied_lsn = applied
        flush = tables.freeze()
        flush.run()
        tables.finish(flush)
        tables.close()


def do_promote(base: Path, members: tuple[tuple[str, str], ...] = MEMBERS) -> PromotionPlan:
    return asyncio.run(promote(make_config(base, members), SystemEntropy()))


def registers_of(folder: Path) -> tuple[dict[str, Versioned], dict[str, Versioned]]:
    """Returns the registers before and after the promotion."""
    disk = open_disk(folder)
    plan = read_plan(disk)
    assert plan is not None
    assert plan.promoted is not None
    return (
        asyncio.run(FileMetadata(disk).scan("")),
        asyncio.run(promoted_registers(disk, plan.promoted)),
    )


@pytest.mark.parametrize(
    ("applied", "bases"),
    [(0, [1, 11]), (4, [1, 11]), (9, [1, 11]), (10, [11]), (25, [11])],
)
def test_promoted_logs_begin_after_applied_records(
    tmp_path: Path, applied: int, bases: list[int]
) -> None:
    folder = tmp_path / "n1"
    make_single(folder, applied)
    do_promote(tmp_path)
    before, after = registers_of(folder)
    assert before.keys() == after.keys()
    cluster = msgspec.msgpack.decode(after[CLUSTER_KEY].value, type=ClusterMeta)
    assert (cluster.replication, cluster.partition_replicas) == (2, 3)
    assert after[node_key(NodeId(1))] == before[node_key(NodeId(1))]
    for partition in range(PARTITIONS):
        was, now = before[partition_key(partition)], after[partition_key(partition)]
        assert now.version == was.version + 1
        old, new = decode_meta(was), decode_meta(now)
        assert new.trim_lsn == applied + 1
        assert [segment.base_lsn for segment in new.chain] == bases
        assert new.chain == old.chain[-len(bases) :]
        assert (new.epoch, new.claim) == (old.epoch, old.claim)


def test_promotion_is_idempotent(tmp_path: Path) -> None:
    make_single(tmp_path / "n1", 3)
    plan = do_promote(tmp_path)
    assert sorted(plan.storages) == [1, 2, 3]
    assert do_promote(tmp_path) == plan
    with pytest.raises(DataDirectoryForeign, match="--undo"):
        do_promote(tmp_path, MEMBERS[:1])


def test_crash_during_promotion_changes_nothing(tmp_path: Path) -> None:
    folder = tmp_path / "n1"
    make_single(folder, 3)

    def die() -> None:
        raise Crash

    failpoint.arm("promotion.planned", die)
    try:
        with pytest.raises(Crash):
            do_promote(tmp_path)
    finally:
        failpoint.disarm_all()
    start_single(folder)  # still a single node
    do_promote(tmp_path)
    with pytest.raises(DataDirectoryForeign, match="cluster promote --undo"):
        start_single(folder)


def test_promotion_can_be_undone_until_next_start(tmp_path: Path) -> None:
    folder = tmp_path / "n1"
    make_single(folder, 3)
    with pytest.raises(DataDirectoryForeign, match="not promoted"):
        undo(make_config(tmp_path))
    do_promote(tmp_path)
    undo(make_config(tmp_path))
    start_single(folder)
    plan = do_promote(tmp_path)
    member = folder / MEMBER_FOLDER
    member.mkdir()
    provision(OsDisk(member), MemberIdentity(plan.cluster, 1, plan.storages), SystemEntropy())
    with pytest.raises(DataDirectoryForeign, match="already part of a cluster"):
        undo(make_config(tmp_path))
    with pytest.raises(DataDirectoryForeign, match=r"set cluster\.members"):
        start_single(folder)


def test_promotion_rejects_unsuitable_nodes(tmp_path: Path) -> None:
    with pytest.raises(DataDirectoryForeign, match="--base-dir"):
        do_promote(tmp_path)
    folder = tmp_path / "n1"
    folder.mkdir()
    with pytest.raises(DataDirectoryForeign, match="single node"):
        do_promote(tmp_path)
    start_single(folder)
    with pytest.raises(DataDirectoryDamaged, match="never had a leader"):
        do_promote(tmp_path)
    for members in ((), MEMBERS[1:], MEMBERS[::-1]):
        with pytest.raises(InvalidConfiguration, match="must be listed first"):
            do_promote(tmp_path, members)
    with pytest.raises(DataDirectoryForeign, match="belongs to node"):
        asyncio.run(promote(replace(make_config(tmp_path), cluster_name="other"), SystemEntropy()))
    lock = lock_folder(folder)
    try:
        with pytest.raises(DataDirectoryLocked):
            do_promote(tmp_path)
    finally:
        lock.release()


def test_single_node_directory_needs_promotion_for_cluster(tmp_path: Path) -> None:
    folder = tmp_path / "n1"
    folder.mkdir()
    disk = OsDisk(folder)
    check_promoted(disk, 1)
    check_not_clustered(disk)
    make_single(folder, 3)
    with pytest.raises(DataDirectoryForeign, match="perdure cluster promote"):
        check_promoted(disk, 1)
    for number in (2, None):
        with pytest.raises(DataDirectoryForeign, match="--base-dir"):
            check_promoted(disk, number)
    do_promote(tmp_path)
    assert disk.exists(PROMOTION_PLAN)
    check_promoted(disk, 1)


def test_promoted_partition_register_is_valid_chain(tmp_path: Path) -> None:
    make_single(tmp_path / "n1", 12)
    do_promote(tmp_path)
    _, after = registers_of(tmp_path / "n1")
    meta: PartitionMeta = decode_meta(after[partition_key(0)])
    opened = segment_chain.open_segment(meta)
    assert opened is not None
    assert opened.base_lsn < meta.trim_lsn
    assert segment_chain.trim_prefix(meta, meta.trim_lsn) == meta
