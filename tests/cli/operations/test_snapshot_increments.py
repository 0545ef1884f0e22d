"""Every way to restore an encrypted backup either replays its increments or reports their loss."""

import asyncio
import shutil
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace
from tests.cli.terminal import Done, Terminal
from tests.support.snapshot_generations import SECOND, save_set
from tests.support.snapshot_sets import find_set
from tests.support.snapshot_tails import LATER_CHAIN, SET_LSN, Chain, counter_record, read_counter

from perdure.cluster.log.partition_register import decode_meta, partition_key
from perdure.cluster.metadata.file_store import FileMetadata
from perdure.core.errors import (
    NewerSnapshotsExist,
    SnapshotDamaged,
    SnapshotForeign,
)
from perdure.engine.state_machine import Origin
from perdure.node.config.cluster_settings import ClusterConfig, EtcdConfig
from perdure.node.config.model import Config, SnapshotsConfig
from perdure.node.runtime.restore_setup import plan_restore
from perdure.node.runtime.snapshot_setup import open_store
from perdure.node.snapshots.destination.generations import OwnGeneration
from perdure.node.snapshots.destination.takeover import Takeover, take_over
from perdure.node.snapshots.formats.saved_registers import TAKEOVER_KEY
from perdure.node.snapshots.formats.snapshot_format import ChainPosition
from perdure.server.first_start import prepare_single_node
from perdure.storage.data_directory import open_disk

pytestmark = pytest.mark.slow

_ACCEPT = "--accept-data-loss"


class Machine:
    """A machine without data, whose destination holds ``chain``."""

    def __init__(self, terminal: Terminal, folder: Path) -> None:
        self._terminal = terminal
        self.bucket, self.data, key_file = folder / "bucket", folder / "data/n1", folder / "key"
        key_file.touch(0o600)
        key_file.write_text("A" * 43 + "=\n")
        self.snapshots = SnapshotsConfig(destination=self.bucket.as_uri(), key_file=key_file)
        self.chain = Chain(open_store(self.snapshots), folder)

    def run(self, *arguments: str) -> Done:
        return self._terminal.type(
            *("snapshots", *arguments, "--json"),
            *("--base-dir", str(self.data.parent), "--node-name", "n1"),
            *("--set", f"snapshots.destination={self.snapshots.destination}"),
            *("--set", f"snapshots.key-file={self.snapshots.key_file}"),
        )

    def config(self, **settings: str) -> Config:
        cluster = ClusterConfig(restore_from=self.bucket.as_uri(), **settings)
        return Config(
            base_dir=self.data.parent, node_name="n1", snapshots=self.snapshots, cluster=cluster
        )

    def start(self, **settings: str) -> None:
        asyncio.run(prepare_single_node(self.config(**settings), lambda _: None))

    def register(self, key: str):
        return asyncio.run(FileMetadata(open_disk(self.data)).get(key))

    def take_over(self):
        takeover = msgspec.msgpack.decode(self.register(TAKEOVER_KEY).value, type=Takeover)
        return take_over(self.chain.store, takeover, SECOND, 0)


@pytest.fixture
def machine(terminal: Terminal, tmp_path: Path) -> Machine:
    return Machine(terminal, tmp_path)


def test_restore_continues_after_the_last_increment(machine: Machine) -> None:
    machine.chain.append(registers=(b"services", {"access": b"rotated"}))
    machine.chain.append(is_final=True)
    for command in ("list", "verify", "restore --dry-run", "restore"):
        done = machine.run(*command.split())
        assert command == "list" or "all 2 increments" in done.err
        report = done.json
        assert "T00:00:02" in report["recovery_point"] and report["is_final"]
    assert read_counter(machine.data) == 2
    assert machine.register("access").value == b"rotated"
    assert machine.register("ui/views") is None
    log = decode_meta(machine.register(partition_key(0)))
    assert (log.epoch, log.trim_lsn) == (6, SET_LSN + 3)
    assert machine.take_over().source_lsns == (SET_LSN + 2, SET_LSN, SET_LSN)


def test_increment_after_the_restore_prevents_the_takeover(machine: Machine) -> None:
    machine.start()
    machine.chain.append()
    with pytest.raises(SnapshotForeign, match="still running"):
        machine.take_over()


@pytest.mark.parametrize("damage", ["hole", "truncated end"])
def test_damage_needs_accepted_loss(machine: Machine, damage: str) -> None:
    machine.chain.append()
    path = machine.bucket / (key := machine.chain.append())
    if damage == "hole":
        path.unlink()
        machine.chain.append()
    else:
        path.write_bytes(path.read_bytes()[:-1])
    listed = machine.run("list")
    assert key in listed.err and "recovery_point" not in listed.json
    for command in ("verify", "restore"):
        assert "SNAP0001" in machine.run(command).err
    with pytest.raises(SnapshotDamaged, match="first 1 of"):
        machine.start()
    assert not machine.data.exists()

    accepted = machine.run("restore", _ACCEPT)
    assert key in accepted.err and "T00:00:01" in accepted.json["recovery_point"]
    shutil.rmtree(machine.data)
    machine.start(restore_discard=machine.chain.document.name)
    assert read_counter(machine.data) == 1
    assert machine.take_over().number == 2


@pytest.mark.parametrize("change", [{"lsn": 99}, {"payload": b"?"}, {"origin": Origin(1, 1)}])
def test_record_that_contradicts_the_set_is_rejected(machine: Machine, change: dict) -> None:
    machine.chain.append(records=(replace(counter_record(1), **change),))
    assert "can't be replayed" in machine.run("restore", _ACCEPT).err
    assert not machine.data.exists()


@pytest.mark.parametrize("successor", ["chain", "generation"])
def test_later_work_without_a_set_is_reported(machine: Machine, successor: str) -> None:
    machine.chain.append(is_final=True)
    if successor == "chain":
        machine.chain.append(position=ChainPosition(LATER_CHAIN, 0))
    else:
        machine.start()
        machine.take_over()
        shutil.rmtree(machine.data)
    done = machine.run("restore")
    assert "can't be restored" in done.err and not done.json["is_final"]
    assert read_counter(machine.data) == 1


def test_named_set_is_restored_exactly(machine: Machine) -> None:
    machine.chain.append()
    name = machine.chain.document.name
    assert "SNAP0005" in machine.run("restore", name).err
    with pytest.raises(NewerSnapshotsExist, match=f"restore-discard={name}"):
        machine.start(restore_set=name)
    assert machine.run("restore", name, _ACCEPT).code == 0
    assert read_counter(machine.data) == 0
    assert machine.take_over().source_lsns[0] == SET_LSN


def test_going_back_in_time_needs_accepted_loss(machine: Machine) -> None:
    for _ in range(3):
        machine.chain.append()
    (period,) = machine.run("list").json["periods"]
    assert machine.run("restore", "--dry-run", "--until", period["to"]).code == 0
    assert "UTC offset" in machine.run("restore", "--until", "1970-01-01T00:00:02").err
    rewind = ("restore", "--until", "1970-01-01T01:00:02.9+01:00")
    assert "SNAP0005" in machine.run(*rewind).err
    assert machine.run(*rewind, _ACCEPT).json["recovery_point"] == "1970-01-01T00:00:02.000Z"
    assert read_counter(machine.data) == 2
    assert machine.take_over().source_lsns[0] == SET_LSN + 2


@pytest.mark.parametrize("year", [2000, 2100])
def test_future_time_gets_a_warning(machine: Machine, year: int) -> None:
    done = machine.run("restore", "--dry-run", "--until", f"{year}-01-01T00:00:00Z")
    assert (done.code, "is in the future" in done.err) == (0, year == 2100)


def test_leftover_settings_do_not_rewind_a_later_restore(machine: Machine) -> None:
    machine.chain.append()
    machine.chain.append()
    name = machine.chain.document.name
    with pytest.raises(NewerSnapshotsExist, match=f"restore-discard={name}"):
        machine.start(restore_until=1500)
    settings = {"restore_set": name, "restore_until": 1500, "restore_discard": name}
    machine.start(**settings)
    assert read_counter(machine.data) == 1
    machine.take_over()
    save_set(OwnGeneration(machine.chain.store, SECOND), SECOND, 5000)
    shutil.rmtree(machine.data)
    with pytest.raises(NewerSnapshotsExist, match="restore-until"):
        machine.start(**settings)


def test_outdated_copy_of_the_destination_is_refused(machine: Machine, tmp_path: Path) -> None:
    machine.chain.append()
    source = ("--destination", shutil.copytree(machine.bucket, tmp_path / "copy").as_uri())
    assert machine.run("restore", "--dry-run", *source).code == 0
    machine.chain.append()
    assert "SNAP0005" in machine.run("restore", *source).err


def test_cluster_refuses_to_leave_out_increments(machine: Machine) -> None:
    def plan(**settings: str) -> Takeover:
        etcd = EtcdConfig(endpoints=("unused",))
        return plan_restore(replace(machine.config(**settings), etcd=etcd))[1]

    assert plan().heads
    machine.chain.append()
    assert plan().heads
    name = machine.chain.document.name
    with pytest.raises(NewerSnapshotsExist, match="further changes"):
        plan(restore_set=name)
    assert plan(restore_set=name, restore_discard=name).heads


def test_split_refuses_to_leave_out_increments(machine: Machine, tmp_path: Path) -> None:
    machine.chain.append()
    url = (tmp_path / "split").as_uri()
    split = ("split", "--to", url, "--partitions", "6", "--work-dir", str(tmp_path))
    assert "SNAP0005" in machine.run(*split).err
    assert machine.run(*split, _ACCEPT).code == 0
    assert find_set(open_store(replace(machine.snapshots, destination=url)), None).log is None
    assert "SNAP0005" in machine.run("restore", "--destination", url).err
